"""Stop the runs of a dead or hung worker agent when its session lease expires.

    python -I -S watchdog_main.py GRACE_S

The agent starts this script in a separate session and writes one message per line to its standard input:

    begin RUN_ID           a run with this id in its environment is about to start
    files RUN_ID HEX       the path of the run's temporary directory, to remove if the agent dies
    extend RUN_ID SECONDS  the run may go on until this time, even if the lease ends earlier
    end RUN_ID             all processes of the run have exited
    lease SECONDS          the lease expiry time, on the machine's monotonic clock (`coordinator.common.model.clock`)
    bye                    the agent is stopping and has no runs left

Dead agent (kill -9, out of memory): the input ends without "bye". Runs may continue until the lease expires, because
the leader does not reassign them earlier. Their process trees then receive SIGTERM, and SIGKILL after GRACE_S. A
restarted agent has already killed them and uses new run ids, so the two never conflict. The watchdog then exits, having
outlived its agent by at most the lease plus GRACE_S. Until then it ignores termination signals.
For an extended run, here and below, the later of its own time and the lease's counts.

Hung agent (SIGSTOP, a debugger, a bug): no lease renewal arrives. The runs are stopped in the same way, GRACE_S / 2
after the lease expires. A healthy agent is already stopping them by then. The leader waits 2 * GRACE_S beyond the
lease, so they are gone before it reassigns them.

On Windows each run is a Job Object. The system kills its processes as soon as the agent dies, and this script kills
those of a hung agent, without a grace period.

On Linux the script imports only the standard library, and only at startup, so it still works when memory is exhausted.
It uses 10 MB, 4 MB of them private. Platforms without /proc use psutil.
"""

from __future__ import annotations

import contextlib
import os
import select
import signal
import sys
import time

if sys.platform == "win32":
    import msvcrt

    import win32pipe

    from coordinator.common.runtime.windows.jobs import Job

HAS_PROC = sys.platform == "linux"
RUN_ID_VARIABLE = "LAUNCH_RUN_ID"
"""Marks every process of a run. Defined here because finder.py imports psutil."""
LISTEN_S = 1.0
"""Longest single wait for a lease. Timers stop while the machine is suspended, but leases keep expiring."""
POLL_S = 0.1
"""Polling interval while waiting for processes to exit."""
READ_BYTES = 1 << 16
KILL_ROUNDS_MAX = 100
"""Bounds the time spent on processes that respawn faster than they are killed."""
_CLOCK: int | None = getattr(time, "CLOCK_BOOTTIME", None)


class AgentState:
    """The state received from the agent. Not a dataclass, because importing that module costs 2 MB."""

    def __init__(self) -> None:
        self.runs: set[str] = set()
        self.directories: dict[str, bytes] = {}
        self.lease_until_s = float("-inf")
        self.is_shut_down = False
        self._extended_until_s: dict[str, float] = {}
        self._stopped_until_s = float("-inf")
        """The runs that had expired by this time have been stopped."""

    def expiry_s(self, run_id: str) -> float:
        """Return the time until which a run may go on."""
        return max(self.lease_until_s, self._extended_until_s.get(run_id, float("-inf")))

    def hung_in_s(self, now_s: float, late_s: float) -> float:
        """Return the seconds until the agent counts as hung, or infinity if there is nothing to stop."""
        expiries_s = [expiry_s for expiry_s in map(self.expiry_s, self.runs) if expiry_s > self._stopped_until_s]
        return min(expiries_s, default=float("inf")) + late_s - now_s

    def take_expired(self, until_s: float) -> set[str]:
        """Return the runs that have expired by this time, and record that they are being stopped."""
        self._stopped_until_s = until_s
        return {run_id for run_id in self.runs if self.expiry_s(run_id) <= until_s}

    def apply(self, line: bytes) -> None:
        """Apply one message from the agent."""
        verb, _, subject = line.decode("ascii").partition(" ")
        if verb == "begin":
            self.runs.add(subject)
        elif verb == "files":
            run_id, path = subject.split()
            self.directories[run_id] = bytes.fromhex(path)
        elif verb == "extend":
            run_id, until_s = subject.split()
            self._extended_until_s[run_id] = float(until_s)
        elif verb == "end":
            self._extended_until_s.pop(subject, None)
            self.directories.pop(subject, None)
            self.runs.discard(subject)
        elif verb == "lease":
            self.lease_until_s = float(subject)
        else:
            self.is_shut_down = True


def listen(descriptor: int, grace_s: float) -> AgentState:
    """Read messages until the input ends and return the final state. Stop the runs whenever the agent hangs."""
    agent_state, rest, late_s = AgentState(), b"", grace_s / 2
    while True:
        hung_in_s = agent_state.hung_in_s(now_s(), late_s)
        # Read pending input first: it may contain a renewal that was sent in time.
        if not wait_readable(descriptor, None if hung_in_s == float("inf") else max(0.0, min(hung_in_s, LISTEN_S))):
            if hung_in_s <= 0.0:
                log_stopped("is unresponsive", stop_runs(agent_state.take_expired(now_s() - late_s), grace_s))
            continue
        data = os.read(descriptor, READ_BYTES)
        if not data:
            return agent_state
        *lines, rest = (rest + data).split(b"\n")
        for line in lines:
            agent_state.apply(line)


def wait_readable(descriptor: int, timeout_s: float | None) -> bool:
    """Return whether the pipe has data or is closed. Wait at most `timeout_s` if not."""
    if sys.platform == "win32":  # `select` supports only sockets.
        try:
            if win32pipe.PeekNamedPipe(msvcrt.get_osfhandle(descriptor), 0)[1]:
                return True
        except win32pipe.error:
            return True
        time.sleep(POLL_S if timeout_s is None else min(timeout_s, POLL_S))
        return False
    return bool(select.select([descriptor], [], [], timeout_s)[0])


def now_s() -> float:
    """Read the clock that leases use, which includes time spent suspended."""
    if sys.platform == "win32":
        return time.perf_counter()
    return time.monotonic() if _CLOCK is None else time.clock_gettime(_CLOCK)


def sleep_until(deadline_s: float) -> None:
    """Sleep until `deadline_s` on the lease clock, in short steps so that a suspend is noticed."""
    while (left_s := deadline_s - now_s()) > 0:
        time.sleep(min(left_s, 1.0))


def stop_runs(run_ids: set[str], grace_s: float) -> int:
    """Send SIGTERM to the runs' processes and SIGKILL after `grace_s`. Return the number of processes."""
    if sys.platform == "win32":
        return sum(Job(run_id).kill() for run_id in run_ids)
    members = find(run_ids)
    signalled = set(members)
    for member in members:
        send(member, signal.SIGTERM)
    deadline_s = now_s() + grace_s
    while members and (left_s := deadline_s - now_s()) > 0:
        time.sleep(min(left_s, POLL_S))
        members = find(run_ids)
    for _ in range(KILL_ROUNDS_MAX):  # A process can fork between the scan and the kill.
        members = find(run_ids)
        if not members:
            break
        signalled |= set(members)
        for member in members:
            send(member, signal.SIGKILL)
        time.sleep(POLL_S)
    return len(signalled)


ProcessRef = tuple[int, float]
"""(pid, start time). The start time detects pid reuse."""


def find(run_ids: set[str]) -> list[ProcessRef]:
    """Return the live processes with one of these run ids, and their descendants."""
    table = _scan_proc() if HAS_PROC else _scan_psutil()
    children: dict[int, list[int]] = {}
    for pid, (parent, _, _) in table.items():
        children.setdefault(parent, []).append(pid)
    stack = [pid for pid, (_, _, run_id) in table.items() if run_id in run_ids]
    found: dict[int, float] = {}
    while stack:
        pid = stack.pop()
        if pid not in found:
            found[pid] = table[pid][1]
            stack += children.get(pid, [])
    return list(found.items())


def send(member: ProcessRef, signum: int) -> None:
    """Signal a process, unless its pid has been reused."""
    if not HAS_PROC:
        import psutil

        with contextlib.suppress(psutil.Error):
            process = psutil.Process(member[0])
            if process.create_time() == member[1]:
                process.send_signal(signum)
        return
    with contextlib.suppress(OSError, ValueError):
        try:
            descriptor = os.pidfd_open(member[0])
        except ProcessLookupError:
            return
        except OSError, AttributeError:  # An old kernel, a sandbox, or a Python that was built without the call.
            if _read_stat(member[0])[2] == member[1]:
                os.kill(member[0], signum)
            return
        try:
            if _read_stat(member[0])[2] == member[1]:
                signal.pidfd_send_signal(descriptor, signum)
        finally:
            os.close(descriptor)


Table = dict[int, tuple[int, float, str]]
"""Maps each live pid to (parent pid, start time, run id)."""


def _scan_proc() -> Table:
    table: Table = {}
    prefix = RUN_ID_VARIABLE.encode() + b"="
    for name in os.listdir("/proc"):
        if not name.isdecimal():
            continue
        with contextlib.suppress(OSError, ValueError):
            state, parent, started = _read_stat(int(name))
            if state in "ZX":
                continue
            entries = [entry for entry in _read_variables(name).split(b"\0") if entry.startswith(prefix)]
            run_id = entries[0].removeprefix(prefix) if entries else b""
            table[int(name)] = (parent, started, run_id.decode("ascii", errors="replace"))
    return table


def _read_variables(pid: str) -> bytes:
    with contextlib.suppress(OSError), open(f"/proc/{pid}/environ", "rb") as file:
        return file.read()
    return b""


def _read_stat(pid: int) -> tuple[str, int, float]:
    """Return a process's (state, parent pid, start time). Raises OSError or ValueError."""
    with open(f"/proc/{pid}/stat", "rb") as file:
        # Skip the program name, which can itself contain parentheses and spaces.
        fields = file.read().rpartition(b")")[2].split()
    if len(fields) < 20:
        raise ValueError(pid)
    return fields[0].decode("ascii"), int(fields[1]), float(fields[19])


def _scan_psutil() -> Table:
    import psutil

    table: Table = {}
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error, OSError):
            if process.status() == psutil.STATUS_ZOMBIE:
                continue
            run_id = ""
            with contextlib.suppress(psutil.Error, OSError):
                run_id = process.environ().get(RUN_ID_VARIABLE, "")
            table[process.pid] = (process.ppid(), process.create_time(), run_id)
    return table


def main(arguments: list[str]) -> int:
    """Watch the agent until it stops cleanly, or until it dies and its runs have been stopped."""
    for name in ("SIGTERM", "SIGINT", "SIGHUP"):
        if hasattr(signal, name):
            signal.signal(getattr(signal, name), signal.SIG_IGN)
    os.chdir(os.path.abspath(os.sep))  # Allow the agent's directory to be removed or unmounted.
    grace_s = float(arguments[0])
    agent_state = listen(sys.stdin.fileno(), grace_s)
    if agent_state.is_shut_down or not agent_state.runs or sys.platform == "win32":
        return 0
    stop_runs_of_dead_agent(agent_state, grace_s)
    import shutil  # Only now, when a lack of memory can no longer keep the runs alive.

    for directory in agent_state.directories.values():
        shutil.rmtree(directory, ignore_errors=True)
    return 0


def stop_runs_of_dead_agent(agent_state: AgentState, grace_s: float) -> None:
    """Stop each run when it expires. Return once none is left, which can be days before an extended run's time."""
    sleep_until(agent_state.lease_until_s)
    while True:
        expired = agent_state.take_expired(now_s())
        if expired:
            log_stopped("died", stop_runs(expired, grace_s))
        agent_state.runs -= expired
        if not agent_state.runs or not find(agent_state.runs):
            return
        sleep_until(min(now_s() + LISTEN_S, *map(agent_state.expiry_s, agent_state.runs)))


def log_stopped(agent_status: str, count: int) -> None:
    """Log how many processes were stopped. Standard error may already be closed."""
    if count:
        with contextlib.suppress(OSError):
            what = "one process" if count == 1 else f"{count} processes"
            sys.stderr.write(f"the worker agent {agent_status} and its lease expired: stopped {what}\n")


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

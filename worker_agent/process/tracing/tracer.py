"""The process that traces the programs of one handler process. See ptrace(2), and client.py for the other side.

An ordinary account cannot rely on a cgroup or on perf events, and samples miss whatever is short. A seccomp listener
cannot hold `fork` or `connect`, because a signal would make them fail with EINTR. Nor can a thread of the handler
process trace, because each stop would wait for the interpreter's lock.

Invariants:
1. Each thread of a program is traced from before its first instruction. The kernel kills them all if this process dies.
2. A thread that ends stays a zombie until its counters have been read, whatever its parent does.
3. Attempts get equal shares of the tracer's time, and pay for it as CPU time. It works in short slices, because the
   event loop of the handler process may be waiting for a new program.
4. An error in following one program ends only that program.
"""

from __future__ import annotations

import errno
import functools
import marshal
import os
import random
import resource
import select
import signal
import socket
import struct
import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from contextlib import suppress

from worker_agent.process.restrictions import kernel, seccomp
from worker_agent.process.supervision.groups import read_status
from worker_agent.process.tracing.connections import Connections, list_connections
from worker_agent.process.tracing.traffic import Call, Traffic
from worker_agent.process.tracing.use import Report, UnmeasurableError, Use

LINGER_S = 5.0
"""How long an attempt is kept for the notices of its last connections."""
SLICE_S = 0.002
FLOOD_STOPS = 32
"""Others do not wait until all stops of an attempt with this many are collected, which takes quadratic time."""
SPARE_DESCRIPTORS = 32
STARTING_CPU_S_MAX = 1.0
"""A fork of the handler process is not paused before this, because that process blocks until its `exec`."""

_CONT, _SYSCALL, _SEIZE, _INTERRUPT, _LISTEN = 7, 24, 0x4206, 0x4207, 0x4208
_GETEVENTMSG, _GET_SYSCALL_INFO = 0x4201, 0x420E
_OPTIONS = 0x10009F
"""EXITKILL, TRACESECCOMP, TRACEEXEC, TRACECLONE, TRACEVFORK, TRACEFORK and TRACESYSGOOD."""
_EVENT_EXEC, _EVENT_SECCOMP, _EVENT_STOP = 4, 7, 128
_SYSCALL_STOP, _SYSCALL_EXIT = signal.SIGTRAP | 0x80, 2
_SYSCALL_INFO = struct.Struct("B23xq6Q")
"""The kind of stop, the call's number or result, and its arguments."""
_ANY_THREAD_NOW = 0x40000000 | os.WNOHANG
_UNSUPPORTED = (errno.EPERM, errno.EACCES, errno.ENOENT, errno.ENOSYS, errno.EAFNOSUPPORT, errno.EPROTONOSUPPORT)


class _Process:
    def __init__(self, process_id: int, use: Use, connections: Connections) -> None:
        self.id, self.use = process_id, use
        self.threads: set[int] = set()
        self.running: set[int] = set()
        """Its threads that are not waiting for the tracer."""
        self.traffic = Traffic(use, connections, self.interrupt)
        self.cpu_s, self.disk_bytes = 0.0, 0
        self.is_starting = False
        self.has_executed = False
        """Until then, it is a copy of the handler process, and holds the connections of all users."""

    def interrupt(self) -> None:
        for thread in self.running:
            with suppress(ProcessLookupError):
                kernel.ptrace(_INTERRUPT, thread)

    def count_cpu(self) -> None:
        with suppress(OSError):  # One of its threads is taking the place of the first.
            before_s, self.cpu_s = self.cpu_s, time.clock_gettime(~self.id << 3 | 2)  # As in clock_getcpuclockid(3).
            self.use.cpu_s += self.cpu_s - before_s
        self.is_starting &= self.cpu_s < STARTING_CPU_S_MAX

    def charge_disk(self, size_bytes: int) -> None:
        self.disk_bytes += max(0, size_bytes)
        self.use.disk_bytes += max(0, size_bytes)


class _Thread:
    def __init__(self, thread_id: int, process: _Process) -> None:
        self.id, self.process = thread_id, process
        self.call: Call | None = None
        self.disk_bytes = 0
        # The file of a whole process includes the children that it has reaped. Only root can open that of a zombie.
        self.io = os.open(f"/proc/{process.id}/task/{thread_id}/io", os.O_RDONLY)

    def count_disk(self) -> None:
        with suppress(ProcessLookupError, PermissionError):  # `_on_exec` deals with both.
            before, self.disk_bytes = self.disk_bytes, _disk_bytes(self.io)
            self.process.charge_disk(self.disk_bytes - before)


class _Tracer:
    def __init__(self) -> None:
        self.connections = Connections()
        self._uses: dict[int, Use] = defaultdict(Use)
        """By the mark of the attempt."""
        self._threads: dict[int, _Thread] = {}
        self._paused: set[Use] = set()
        self._held: dict[int, int] = {}
        """The status of each thread that stays stopped because its attempt is paused."""
        self._calls = seccomp.traced_calls()
        self._stops: dict[Use, dict[int, int]] = defaultdict(dict)
        """The status of each thread that has stopped and has not been served."""
        self._turns: dict[Use, Iterator[None]] = {}
        """The stop that is being served, which can take several turns."""
        self._served_s = 0.0
        """The `Use.served_s` of the last turn. An attempt that has been idle starts from here."""
        self._is_flooded = False
        """Whether thousands of events may follow the last one: an exit, or one of `FLOOD_STOPS` or more stops."""

    def attach(self, program: socket.socket) -> None:
        """Answer `client.submit_to_tracer`."""
        process_id = program.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED)
        try:
            _check_sock_diag()
            kernel.ptrace(_SEIZE, process_id, _OPTIONS)
        except OSError as error:
            if error.errno not in _UNSUPPORTED:
                raise
            _warn_once(f"{error.filename or 'sock_diag'}: {error.strerror}")
            program.send(b"n")
            return
        process = self._add(process_id).process
        process.is_starting = True
        process.running.add(process_id)
        program.send(b"y")

    def report(self) -> dict[int, Report]:
        """Answer `TracerClient.take`."""
        threads, now_s = defaultdict(list), time.monotonic()
        for thread in self._threads.values():
            thread.count_disk()
            threads[thread.process.use].append(thread)
            if thread.id == thread.process.id:
                thread.process.count_cpu()
                thread.process.traffic.may_have_closed = True
                thread.process.use.active_at_s = now_s
        if self._threads:
            thread = random.choice(random.choice(list(threads.values())))
            with suppress(OSError):
                thread.process.traffic.sample(thread.id, adopts=thread.process.has_executed)
        with suppress(OSError):  # The counters are totals, so the next report catches up.
            self.connections.count()
        report = {mark: use.take(use in threads) for mark, use in self._uses.items()}
        for mark in [mark for mark, use in self._uses.items() if now_s - use.active_at_s > LINGER_S]:
            self.connections.forget(self._uses.pop(mark))
        return report

    def pause(self, marks: list[int]) -> None:
        """Answer `TracerClient.pause`."""
        self._paused = {self._uses[mark] for mark in marks if mark in self._uses}
        for process in {thread.process for thread in self._threads.values()}:
            if process.use in self._paused and not process.is_starting:
                process.interrupt()
        for thread_id in list(self._held):
            self._resume(self._threads[thread_id], self._held.pop(thread_id))

    def serve(self) -> bool:
        """Deal with threads that have stopped or ended, for one slice. Return whether there may be more."""
        end_s, cpu_s = time.monotonic() + SLICE_S, time.process_time()
        while time.monotonic() < end_s:
            self._make_room()
            # Collect all before serving one. The kernel reports the newest threads first, which could starve others.
            few = [each for each, stops in self._stops.items() if self._is_flooded and len(stops) < FLOOD_STOPS]
            self._is_flooded = False
            if not (use := self._serve_next(few) or self._collect() or self._serve_next(self._stops)):
                return False
            before_s, cpu_s = cpu_s, time.process_time()
            use.cpu_s += cpu_s - before_s
            use.served_s = max(use.served_s, self._served_s) + cpu_s - before_s
        return True

    def _collect(self) -> Use | None:
        try:
            if not (event := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOWAIT | _ANY_THREAD_NOW)):
                return None
        except ChildProcessError:
            return None
        self._held.pop(thread_id := event.si_pid, None)
        use = self._use_of(thread_id)
        with suppress(ChildProcessError):  # It has just been killed.
            if event.si_code != os.CLD_TRAPPED:
                self._stops[use].pop(thread_id, None)
                self._remove(thread_id)
                os.waitpid(thread_id, _ANY_THREAD_NOW)
                self._is_flooded = True
            elif event := os.waitid(os.P_PID, thread_id, os.WSTOPPED | _ANY_THREAD_NOW):
                self._stops[use][thread_id] = event.si_status
                self._is_flooded = len(self._stops[use]) >= FLOOD_STOPS
        return use

    def _serve_next(self, uses: Iterable[Use]) -> Use | None:
        if not (use := min(uses, key=lambda each: each.served_s, default=None)):
            return None
        self._served_s = max(self._served_s, use.served_s)
        try:
            next(self._turns.setdefault(use, self._serve_oldest(self._stops[use])))
        except StopIteration:
            del self._turns[use]
            if not self._stops[use]:
                del self._stops[use]
        return use

    def _serve_oldest(self, stops: dict[int, int]) -> Iterator[None]:
        if stops:
            status = stops.pop(thread_id := next(iter(stops)))
            try:
                yield from self._on_stop(thread_id, status)
            except Exception as error:
                self._refuse(thread_id, error)

    def _use_of(self, thread_id: int) -> Use:
        if thread := self._threads.get(thread_id):
            return thread.process.use
        return self._uses[resource.prlimit(thread_id, seccomp.RLIMIT_LOCKS)[1]]

    def _add(self, thread_id: int) -> _Thread:
        status = read_status(thread_id)
        if first := self._threads.get(int(status["Tgid"])):
            process = first.process
        else:
            process = _Process(thread_id, self._use_of(thread_id), self.connections)
            parent = self._threads.get(int(status["PPid"]))
            process.has_executed = bool(parent and parent.process.has_executed)
        thread = self._threads[thread_id] = _Thread(thread_id, process)
        process.threads.add(thread_id)
        return thread

    def _make_room(self) -> None:
        """Kill the attempt with the most threads if descriptors run short, since each thread takes one."""
        if len(self._threads) + SPARE_DESCRIPTORS > resource.getrlimit(resource.RLIMIT_NOFILE)[0]:
            [(use, count)] = Counter(each.process.use for each in self._threads.values()).most_common(1)
            use.problem = f"the programs had {count} threads, too many for the worker's limit on open files"
            threads = [each.id for each in self._threads.values() if each.process.use is use]
            for thread_id in (*threads, *self._stops[use]):
                self._remove(thread_id)
                with suppress(ProcessLookupError):
                    os.kill(thread_id, signal.SIGKILL)
            self._stops[use].clear()

    def _remove(self, thread_id: int) -> None:
        self._held.pop(thread_id, None)
        if thread := self._threads.pop(thread_id, None):
            thread.count_disk()
            thread.process.count_cpu()
            thread.process.running.discard(thread_id)
            thread.process.use.active_at_s = time.monotonic()
            os.close(thread.io)
            thread.process.threads.discard(thread_id)
            if thread_id == thread.process.id:  # Nothing reports the former id of a thread that is killed in `exec`.
                for each in list(thread.process.threads):
                    self._remove(each)

    def _on_stop(self, thread_id: int, status: int) -> Iterator[None]:
        is_new = thread_id not in self._threads
        thread = self._add(thread_id) if is_new else self._threads[thread_id]
        (process := thread.process).running.discard(thread_id)
        if is_exec := status >> 8 == _EVENT_EXEC:
            self._on_exec(thread)
        may_inherit = is_new and thread_id == process.id and process.use.has_used_datagrams
        if is_exec or may_inherit or process.traffic.is_scan_due:
            yield from process.traffic.scan(thread_id, adopts=is_exec)
            if thread_id not in self._threads or thread_id in self._stops[process.use]:  # It was killed, or replaced.
                return
        if status == _SYSCALL_STOP or (status >> 8 == _EVENT_SECCOMP and not thread.call):
            info = kernel.read_tracee(_GET_SYSCALL_INFO, thread.id, _SYSCALL_INFO.size)
            kind, value, *arguments = _SYSCALL_INFO.unpack(info)
            call, thread.call = thread.call, None
            with suppress(StopIteration):
                if kind == _SYSCALL_EXIT:
                    if call:
                        call.send(value)
                elif name := self._calls.get(value & 0xFFFFFFFF):
                    next(call := thread.process.traffic.follow(thread.id, name, arguments))
                    thread.call = call
        self._resume(thread, status)

    def _on_exec(self, thread: _Thread) -> None:
        process, thread.call = thread.process, None
        (former_id,) = struct.unpack("Q", kernel.read_tracee(_GETEVENTMSG, thread.id, 8))
        if former_id != thread.id:
            self._remove(former_id)
        try:
            disk_bytes = _disk_bytes(thread.io)
        except PermissionError:
            raise UnmeasurableError("executed a file that it may not read") from None
        if former_id != thread.id:  # It has replaced the first thread, whose counters remain only in the total.
            thread.disk_bytes = disk_bytes
            with open(f"/proc/{process.id}/io", "rb") as total:
                process.charge_disk(_disk_bytes(total.fileno()) - process.disk_bytes)
        process.is_starting, process.has_executed = False, True

    def _resume(self, thread: _Thread, status: int) -> None:
        process, (event, number) = thread.process, divmod(status, 256)
        if process.use in self._paused and not process.is_starting:
            self._held[thread.id] = status
            return
        with suppress(ProcessLookupError):
            if event == _EVENT_STOP and number != signal.SIGTRAP:  # Job control has stopped it.
                kernel.ptrace(_LISTEN, thread.id)
            else:
                request = _SYSCALL if thread.call or process.traffic.is_stepped else _CONT
                kernel.ptrace(request, thread.id, 0 if event or status == _SYSCALL_STOP else number)
                process.running.add(thread.id)

    def _refuse(self, thread_id: int, error: Exception) -> None:
        with suppress(ProcessLookupError):
            kernel.read_tracee(_GETEVENTMSG, thread_id, 8)  # This fails if the cause is that it has been killed.
            what = error if isinstance(error, UnmeasurableError) else f"could not be inspected ({error})"
            self._use_of(thread_id).problem = problem = f"a program {what}, so its use cannot be measured"
            _log(f"killed process {thread_id}: {problem}")
            os.kill(thread_id, signal.SIGKILL)


def _disk_bytes(descriptor: int) -> int:
    fields = os.pread(descriptor, 512, 0).split()
    return int(fields[9]) + int(fields[11])  # read_bytes and write_bytes


@functools.cache
def _check_sock_diag() -> None:
    next(list_connections(socket.AF_INET), None)


@functools.cache
def _warn_once(reason: str) -> None:
    _log(f"the use of programs is not measured on this machine ({reason})")


def _log(line: str) -> None:
    with suppress(OSError):  # Programs share this pipe, and can fill it and make it non-blocking.
        os.write(2, f"{line}\n".encode())


def main() -> None:
    """Serve the handler process on descriptor 0 until it ends, and its new programs on descriptor 1."""
    kernel.set_dumpable(False)
    os.closerange(3, os.sysconf("SC_OPEN_MAX"))  # It has inherited the pipes of the program that is about to start.
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    handler, programs, tracer = socket.socket(fileno=0), socket.socket(fileno=1), _Tracer()
    woken, wake = os.pipe2(os.O_NONBLOCK)
    signal.set_wakeup_fd(wake, warn_on_full_buffer=False)
    signal.signal(signal.SIGCHLD, lambda *_: None)
    is_busy = False
    while True:
        poll, notices = select.poll(), tracer.connections.notices
        for each in (0, 1, woken, *([notices.fileno()] if notices else [])):
            poll.register(each, select.POLLIN)
        ready = dict(poll.poll(0 if is_busy else None))
        if woken in ready:
            os.read(woken, 1 << 12)
        is_busy = tracer.serve()
        if notices and notices.fileno() in ready:
            tracer.connections.read_notices()
        for descriptor in socket.recv_fds(programs, 1, 1)[1] if 1 in ready else ():
            with socket.socket(fileno=descriptor) as program, suppress(OSError):  # Without an answer, it exits.
                tracer.attach(program)
        if 0 in ready:
            try:
                if (marks := marshal.loads(handler.recv(1 << 18))) is None:
                    handler.send(marshal.dumps(tracer.report()))
                else:
                    tracer.pause(marks)
            except (EOFError, ConnectionError):
                return

"""Machines and containers made of Linux namespaces. Needs root.

Each host has its own address, processes and host name, and a disposable overlay of this machine's root file system.
The bridge is in a namespace too, so nothing changes this machine's network or files except through a volume.
"""

from __future__ import annotations

import ctypes
import http.client
import shlex
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass
from pathlib import Path

import psutil
import pytest

from tests.support.waiting import WAIT_S
from tools.dev.environment import ROOT, cache_directory

SYSTEM_PATH = "/usr/sbin:/usr/bin:/sbin:/bin:/usr/local/bin"
BOOT_S = 2 * WAIT_S
"""For waits that include the start of a simulated machine or container."""

_CREATE_ROOT = """
mount -t tmpfs tmpfs "$PWD" && cd "$PWD" || exit 1
mkdir upper work root
mount -t overlay -o lowerdir=/,upperdir=upper,workdir=work overlay root
mount -t tmpfs tmpfs root/tmp
for each in dev run; do mount -t tmpfs -o mode=755 tmpfs root/$each; done
for each in null zero random urandom; do touch root/dev/$each; mount --bind /dev/$each root/dev/$each; done
mkdir -m 1777 root/dev/shm
mount -t proc proc root/proc
mount --bind -o ro root/proc/sys root/proc/sys
mount -t sysfs -o ro sysfs root/sys
"""
_BOOT_SYSTEMD = """
mount -t cgroup2 cgroup2 /sys/fs/cgroup
mount -t tmpfs -o mode=755 tmpfs /lib/systemd/system-generators
mount -t tmpfs -o mode=755 tmpfs /etc/systemd/system
cd /etc/systemd/system
cp /lib/systemd/system/systemd-journald.service /lib/systemd/system/systemd-journald.socket .
for each in sysinit basic multi-user; do printf '[Unit]\\nWants=systemd-journald.service\\n' > $each.target; done
export container=test SYSTEMD_UNIT_PATH=$PWD
echo ready
exec setpriv --bounding-set=-sys_time,-sys_module,-sys_boot,-sys_rawio,-syslog,-audit_read,-audit_control \\
    /lib/systemd/systemd --unit=multi-user.target
"""
"""Boots with no units but the journal."""


@dataclass(frozen=True)
class Volume:
    """A file or directory of this machine that a host mounts."""

    source: Path
    target: str
    is_read_only: bool = False


class Host:
    """A running set of namespaces. `environment`, `user` and `directory` apply to later commands."""

    def __init__(self, name: str, first: psutil.Process, log: Path, stack: ExitStack) -> None:
        self.name = name
        self.root = Path(f"/proc/{first.pid}/root")
        self.environment = {"PATH": SYSTEM_PATH, "HOME": "/root"}
        self.user = "0"
        self.directory = "/"
        self.close = stack.close
        self._first = first
        self._log = log
        self._stack = stack

    @property
    def prefix(self) -> list[str]:
        """The arguments that run a command on this host."""
        enter = ["nsenter", f"-t{self._first.pid}", "-m", "-n", "-u", "-i", "-p", f"-S{self.user}", f"-G{self.user}"]
        return [*enter, "/usr/bin/env", "-i", "-C", self.directory, *map("=".join, self.environment.items())]

    def run(self, command: str | Sequence[str], status: int | None = 0) -> str:
        """Run a shell script or a command, check its exit status unless that is None, and return its output."""
        arguments = ["bash", "-eo", "pipefail", "-c", command] if isinstance(command, str) else command
        done = subprocess.run([*self.prefix, *arguments], input="", capture_output=True, text=True, timeout=2 * BOOT_S)
        assert status in (None, done.returncode), f"{self.name}: {command}\n{done.stdout}{done.stderr}"
        return done.stdout + (done.stderr if done.returncode else "")

    def start(self, command: Sequence[str]) -> None:
        """Start the host's main process."""
        with self._log.open("ab") as log:
            self._main = subprocess.Popen([*self.prefix, *command], stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        self._stack.enter_context(self._main)
        self._stack.callback(_kill, self._first)

    def check_running(self) -> None:
        """Fail with the end of the log if the main process has exited."""
        assert self._main.poll() is None, f"{self.name} exited:\n{self._log.read_text()[-3000:]}"

    def stop(self, grace_s: float) -> None:
        """Send SIGTERM to the main process, require a clean exit, and remove the host."""
        psutil.Process(self._main.pid).children()[0].terminate()
        assert self._main.wait(grace_s) == 0
        self.close()


class Network:
    """The subnet 10.0.0.0/24, with names in a shared /etc/hosts. Closing `stack` ends every process."""

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        if subprocess.call("unshare --net --mount ip link add type veth", shell=True):
            pytest.skip("needs root, network namespaces and iproute2")
        self.directory = directory
        self._stack = stack
        self._addresses = {"localhost": "127.0.0.1"}
        self._numbers = iter(range(1, 254))
        script = "ip link add br0 up type bridge; ip address add 10.0.0.254/24 dev br0; echo ready; exec cat"
        self._bridge = self._hold(stack, ["unshare", "--net"], script).pid
        (directory / "hosts").touch()

    def allocate(self, name: str) -> str:
        """Give a name the next address, and return that."""
        self._addresses[name] = f"10.0.0.{next(self._numbers)}"
        # In place and with a fixed width, because the hosts have mounted this file and may be reading it.
        with (self.directory / "hosts").open("r+") as file:
            file.write("".join(f"{address:15} {each}\n" for each, address in self._addresses.items()))
        return self._addresses[name]

    def add(self, name: str, volumes: Sequence[Volume] = (), *, systemd: bool = False, online: bool = False) -> Host:
        """Create a host. An `online` one uses this machine's network instead of the subnet."""
        stack = self._stack.enter_context(ExitStack())
        shared = {ROOT, Path(sys.prefix), Path(sys.base_prefix), cache_directory()} - {Path("/usr"), Path("/usr/local")}
        shared = {path for path in shared | {path.resolve() for path in shared} if path.exists()}
        mounts = [*(Volume(path, str(path), not online) for path in sorted(shared)), *volumes]
        script = [_CREATE_ROOT, "rm -f root/etc/hosts root/etc/resolv.conf"]
        if online:
            script.append("cp /etc/hosts /etc/resolv.conf root/etc")
        else:
            mounts.append(Volume(self.directory / "hosts", "/etc/hosts", True))
        for mount in mounts:
            inside, parents = ["chroot", "root"], list(map(str, Path(mount.target).parents))
            create = ["mkdir", "-p"] if mount.source.is_dir() else ["touch"]
            steps = [["mkdir", "-p", parents[0]], ["chmod", "o+x", *parents], [*create, mount.target]]
            script += [shlex.join(inside + step) for step in steps]
        for mount in mounts:
            options = "bind,ro" if mount.is_read_only else "bind"
            script.append(shlex.join(["mount", "-o", options, str(mount.source), f"root{mount.target}"]))
        script.append(f"hostname {name}; cd root; pivot_root . mnt; umount -l /mnt; cd /")
        script.append(_BOOT_SYSTEMD if systemd else "echo ready; exec env --ignore-signal=CHLD cat")
        unshare = ["setpriv", "--pdeathsig=KILL", "unshare", "-muipC" if online else "-muipCn", "--kill-child"]
        holder = self._hold(stack, [*(_enter_new_cgroup(stack) if systemd else []), *unshare], "\n".join(script))
        (first,) = psutil.Process(holder.pid).children()
        stack.callback(_kill, first)
        host = Host(name, first, self.directory / f"{name}.log", stack)
        if not online:
            address = self._addresses.get(name) or self.allocate(name)
            # A replacement keeps the hardware address, which its peers have cached.
            peer = f"name eth0 address 02:00:00:00:00:{int(address.rpartition('.')[2]):02x} netns {first.pid}"
            command = f"nsenter -t{self._bridge} -n ip link add v{first.pid} up master br0 type veth peer {peer}"
            subprocess.run(command.split(), check=True)
            host.run(f"ip link set lo up; ip link set eth0 up; ip address add {address}/24 dev eth0")
        return host

    def request(self, name: str, port: int, path: str, body: str = "", token: str = "") -> tuple[int, str]:
        """Send a GET, or a POST with a body, from the bridge. Return (status, text); status 0 is a network error."""

        def send() -> tuple[int, str]:
            with open(f"/proc/{self._bridge}/ns/net") as namespace:
                assert ctypes.CDLL(None).setns(namespace.fileno(), 0) == 0
            headers: Mapping[str, str] = {"Authorization": f"Bearer {token}"} if token else {}
            try:
                with closing(http.client.HTTPConnection(self._addresses[name], port, timeout=WAIT_S)) as connection:
                    connection.request("POST" if body else "GET", path, body or None, headers)
                    with connection.getresponse() as response:
                        return response.status, response.read().decode()
            except OSError as error:
                return 0, str(error)

        with ThreadPoolExecutor(1) as thread:  # setns affects only the calling thread.
            return thread.submit(send).result()

    def _hold(self, stack: ExitStack, prefix: list[str], script: str) -> subprocess.Popen[bytes]:
        scratch = self.directory / "mount"
        scratch.mkdir(exist_ok=True)
        command, pipe = [*prefix, "sh", "-ec", script], subprocess.PIPE
        process = subprocess.Popen(command, cwd=scratch, env={"PATH": SYSTEM_PATH}, stdin=pipe, stdout=pipe)
        stack.enter_context(process)
        assert process.stdout is not None
        assert process.stdout.readline() == b"ready\n", "cannot set up the namespaces; see standard error"
        return process


def _kill(process: psutil.Process) -> None:
    with suppress(psutil.NoSuchProcess):
        process.kill()


def _enter_new_cgroup(stack: ExitStack) -> list[str]:
    """Return a command prefix that enters a new child of this process's cgroup, which systemd may then manage."""
    try:
        mount = next(each.mountpoint for each in psutil.disk_partitions(all=True) if each.fstype == "cgroup2")
        own = Path("/proc/self/cgroup").read_text().partition("0::")[2].strip()
        group = tempfile.mkdtemp(prefix="fleet-test-", dir=mount + own)
    except (StopIteration, OSError):
        pytest.skip("systemd needs a writable cgroup2 hierarchy")
    stack.callback(subprocess.run, ["find", group, "-type", "d", "-delete"])
    Path(group).chmod(0o755)
    return ["sh", "-ec", 'echo $$ > "$0/cgroup.procs"; exec "$@"', group]

"""Debian 12 machines that boot under systemd-nspawn. Needs root.

Each has a disposable overlay of one cached tree. Their bridge is in a network namespace, and nspawn makes `/proc/sys`
read-only apart from the network's settings, so Docker and the kubelet cannot change this machine's firewall or kernel.
"""

from __future__ import annotations

import hashlib
import os
import shutil
import signal
import subprocess
import sys
import uuid
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

import psutil
import pytest

from tests.support.waiting import WAIT_S, wait_until
from tools.dev.debian_package import machine_sources
from tools.dev.environment import ROOT, cache_directory, create_once

DEPLOY = ROOT / "tools" / "deploy"
SYSTEM_PATH = "/usr/sbin:/usr/bin:/sbin:/bin:/usr/local/bin"
BOOT_S = 3 * WAIT_S
"""For waits that include the start of a machine or a container."""
INSTALL_S = 15 * WAIT_S
"""For commands that may download and install packages."""

INSTALL_PYTHON = f"""
micromamba create -qy -p "$PWD/root/usr/local/python" --relocate-prefix /usr/local/python --always-copy \\
    --override-channels -c conda-forge python={sys.version_info.major}.{sys.version_info.minor} pip
ln -s ../python/bin/python ../python/bin/python3 root/usr/local/bin
"""
"""Give the tree in `root` the version of Python that runs the tests. Debian's own is too old."""
_BUILD = f"""
debootstrap --variant=minbase --include=ca-certificates bookworm root "$0"
{INSTALL_PYTHON}
# Use the package indexes and the CAs that this machine uses.
cp -rL /usr/local/share/ca-certificates root/usr/local/share
[ ! -e /etc/pip.conf ] || cp /etc/pip.conf root/etc
chroot root sh -ec 'update-ca-certificates; apt-get clean'
printf '#!/bin/sh\\nexit 101\\n' | install /dev/stdin root/usr/sbin/policy-rc.d
echo force-unsafe-io > root/etc/dpkg/dpkg.cfg.d/unsafe-io
tar -C root -cf python.tar .

systemd-nspawn -qD root --register=no --keep-unit --pipe -E DEBIAN_FRONTEND=noninteractive sh -ec '
    apt-get update
    apt-get install -y --no-install-recommends systemd dbus procps iproute2 curl sudo openssh-client openssh-server \
        bubblewrap docker.io iptables containernetworking-plugins age cron haproxy nginx \
        gcc libc6-dev python3-venv  # For the previous release.
    apt-get clean
    rm -r /etc/systemd/system/*.wants  # Each test starts the services that it needs.
    ln -s /dev/null /etc/tmpfiles.d/tmp.conf  # Volumes may be in /tmp.
    systemctl mask systemd-sysctl systemd-binfmt console-getty
    chmod 755 /root'
"""
_BOOT = """
# nspawn mounts the controllers of cgroup v1 read-only. The machine sees only its own groups in them.
for each in $(findmnt -nlt cgroup -o target); do mount -o remount,bind,rw $each; done
echo nameserver 10.0.2.3 > /etc/resolv.conf  # slirp4netns
rm /etc/hostname
exec setpriv --pdeathsig=KILL /lib/systemd/systemd
"""
_UNCOVER_PROC = """
while mount=$(findmnt -nlo target | grep ^/proc/ | head -1); [ "$mount" ]; do umount -l $mount; done
"""


@dataclass(frozen=True)
class Volume:
    """A file or directory of this machine that a host mounts."""

    source: Path
    target: str
    is_read_only: bool = False


def debian_tree() -> Path:
    """Return a directory with `root`, the machines' files, and `python.tar`, a smaller Debian with only Python."""
    if os.geteuid():
        pytest.skip("needs root")
    if not all(map(shutil.which, ("debootstrap", "systemd-nspawn", "slirp4netns", "micromamba"))):
        pytest.fail(
            "install micromamba, and run: apt-get install debootstrap systemd-container slirp4netns", pytrace=False
        )
    directory = cache_directory() / f"debian-{hashlib.sha256(_BUILD.encode()).hexdigest()[:8]}"

    def build() -> None:
        directory.mkdir()
        with ExitStack() as stack:
            command = [*_enter_new_cgroups(stack), "unshare", "--mount", "sh", "-ec", _BUILD, machine_sources()[0].uri]
            subprocess.run(command, cwd=directory, stdin=subprocess.DEVNULL, check=True)

    create_once(directory, build)
    return directory


def checkout() -> list[Volume]:
    """Return the volumes that give a host this checkout, its Python environment and the cached programs."""
    paths = {ROOT, Path(sys.prefix), Path(sys.base_prefix), cache_directory()} - {Path("/usr"), Path("/usr/local")}
    return [Volume(path, str(path), True) for path in sorted(paths | {path.resolve() for path in paths})]


class Host:
    """A running machine. `environment` and `directory` apply to later commands, which run as root."""

    def __init__(self, name: str, init_id: int) -> None:
        self.name = name
        self.root = Path(f"/proc/{init_id}/root")
        self.environment = {"PATH": SYSTEM_PATH, "HOME": "/root"}
        self.directory = "/"
        self._init_id = init_id

    @property
    def prefix(self) -> list[str]:
        """The arguments that run a command on this host."""
        enter = ["nsenter", f"--target={self._init_id}", "--all"]
        return [*enter, "/usr/bin/env", "-i", "-C", self.directory, *map("=".join, self.environment.items())]

    def run(self, script: str, status: int | None = 0, timeout_s: float = 2 * BOOT_S) -> str:
        """Run a shell script, check its exit status unless that is None, and return its output."""
        command = [*self.prefix, "bash", "-eo", "pipefail", "-c", script]
        done = subprocess.run(command, input="", capture_output=True, text=True, timeout=timeout_s)
        assert status in (None, done.returncode), f"{self.name}: {script}\n{done.stdout}{done.stderr}"
        return done.stdout + (done.stderr if done.returncode else "")

    def wait_for(self, script: str) -> None:
        """Repeat a script until it succeeds."""
        check_time = f"((SECONDS < {BOOT_S:.0f})) || {{ cat /tmp/last; exit 1; }}"
        self.run(f"until {{ {script}; }} &>/tmp/last; do {check_time}; sleep 1; done")

    def write(self, path: str, text: str) -> None:
        """Create a file and its directory."""
        (file := self.root / path.removeprefix("/")).parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)

    def allow_sandboxes(self) -> None:
        """Remove what nspawn mounts over /proc, which a real machine lacks. The host must not write there later."""
        self.run(_UNCOVER_PROC)

    @contextmanager
    def online(self) -> Iterator[None]:
        """Give the host and its containers a route to the package indexes."""
        command = ["slirp4netns", "--configure", "--mtu=65520", "--disable-host-loopback", str(self._init_id), "tap0"]
        with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
            try:
                self.wait_for("ip route show default | grep tap0")
                yield
            finally:
                process.kill()


class Network:
    """The subnet 10.0.0.0/24. Closing `stack` saves each host's journal in `directory` and ends every process."""

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        self.directory = directory
        self._tree = debian_tree() / "root"
        self._stack = stack
        self._numbers = iter(range(1, 254))
        command = ["unshare", "--net", "sh", "-ec", "ip link add br0 up type bridge; echo ready; exec cat"]
        self._bridge = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        assert self._bridge.stdout is not None
        assert self._bridge.stdout.readline() == b"ready\n"

    def add(self, name: str, volumes: Sequence[Volume] = (), *, uses_loopback: bool = False) -> Host:
        """Boot a host at the next address. With `uses_loopback`, it shares this machine's network instead."""
        command = [*_enter_new_cgroups(self._stack), "setpriv", "--pdeathsig=KILL"]
        if not uses_loopback:
            command += ["nsenter", f"--target={self._bridge.pid}", "--net"]
        # nspawn keeps its locks and mounts in /run.
        command += ["unshare", "--mount", "sh", "-ec", 'mount -t tmpfs tmpfs /run; exec "$@"', "sh"]
        command += ["systemd-nspawn", f"--directory={self._tree}", f"--machine={name}", "--volatile=overlay"]
        command += ["--register=no", "--keep-unit", "--console=pipe", "--link-journal=no", "--resolv-conf=off"]
        command += [] if uses_loopback else ["--network-bridge=br0", "--capability=all"]
        command += [f"--bind{'-ro' * each.is_read_only}={each.source}:{each.target}:norbind" for each in volumes]
        # nspawn's system call filter would hide Landlock, which a real machine has.
        variables = {"PATH": SYSTEM_PATH, "SYSTEMD_SECCOMP": "0"}
        with (log := self.directory / f"{name}.log").open("wb") as output:
            command += ["sh", "-ec", _BOOT]
            process = subprocess.Popen(command, env=variables, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
        self._stack.enter_context(process)
        self._stack.callback(process.terminate)

        def find_init() -> int | None:
            assert process.poll() is None, log.read_text()
            children = Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split()
            return next(
                (int(each) for each in children if os.path.exists(f"/proc/{each}/root/run/systemd/units")), None
            )

        init_id = wait_until(find_init, f"{name} boots")
        self._stack.callback(os.kill, init_id, signal.SIGKILL)
        host = Host(name, init_id)
        self._stack.callback(lambda: log.write_text(host.run("journalctl", None)))
        host.wait_for("systemctl is-active multi-user.target")
        if not uses_loopback:
            host.run(f"ip link set host0 up; ip address add 10.0.0.{next(self._numbers)}/24 dev host0")
            host.write("/etc/hosts", f"127.0.0.1 localhost {name}\n")
        return host


def _enter_new_cgroups(stack: ExitStack) -> list[str]:
    """Return a command prefix that enters a new cgroup in each hierarchy, for the machine's systemd to manage."""
    name, groups = f"fleet-test-{uuid.uuid4().hex[:8]}", []
    own = dict(line.split(":", 2)[1:] for line in Path("/proc/self/cgroup").read_text().splitlines())
    for mount in psutil.disk_partitions(all=True):
        if mount.fstype.startswith("cgroup"):
            # In version 2, a group with processes cannot give controllers to its children, so start from the root.
            path = next((own[each] for each in own if each.partition(",")[0] in mount.opts.split(",")), "")
            (group := Path(mount.mountpoint + path, name)).mkdir()
            stack.callback(subprocess.check_call, ["find", str(group), "-type", "d", "-delete"])
            for file in ("cpuset.cpus", "cpuset.mems"):
                if mount.fstype == "cgroup" and (group / file).exists():
                    (group / file).write_text((group.parent / file).read_text())
            if (group / "cpu.shares").exists():  # By default, the whole machine would get the share of one process.
                (group / "cpu.shares").write_text("6144")
            groups.append(group)
    return ["sh", "-ec", 'for each in $0; do echo $$ > $each/cgroup.procs; done; exec "$@"', " ".join(map(str, groups))]

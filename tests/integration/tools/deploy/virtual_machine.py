"""An ordinary server under QEMU: Debian 13 with its own kernel, systemd, cgroups v2, 2 GB and a /tmp in memory.

Building its disk needs root. The guest has the account `ann`, with sudo, this checkout in `~/fleet`, and the package in
an active virtual environment. Root has another in `/opt/fleet-coordinator/v1`. The guest reaches no network, and only
its ssh port is forwarded, from loopback.
Without KVM it is emulated, and then about twelve times slower than this machine, so nothing in it may be timed.
"""

from __future__ import annotations

import hashlib
import os
import platform
import shlex
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from coordinator.local.ports import free_ports
from tests.integration.tools.deploy.hosts import INSTALL_PYTHON, SYSTEM_PATH
from tests.support.waiting import WAIT_S, wait_until
from tools.dev.debian_package import machine_sources
from tools.dev.environment import ROOT, cache_directory, create_once

GUEST_WAIT_S = 10 * WAIT_S
MEMORY_MB = 2048
KVM_TRIAL_S = 20.0
"""A kernel boots in about a second with KVM. Inside another virtual machine, KVM may open and then hang or crawl."""
_QEMU = ["qemu-system-x86_64", "-machine", "q35", "-m", str(MEMORY_MB), "-nodefaults", "-display", "none"]
_KVM = ["-accel", "kvm", "-cpu", "host"]
_EMULATOR = ["-accel", "tcg", "-cpu", "Westmere", "-icount", "shift=0"]
"""The guest's clock advances by a nanosecond for each instruction, so that no lease expires because this machine is
busy. NumPy's wheels need more than the default CPU, and AVX is slow to emulate."""

_BUILD_TREE = f"""
debootstrap --variant=minbase --include=ca-certificates trixie root "$0"
{INSTALL_PYTHON}
# Use the package indexes and the CAs that this machine uses.
cp -rL /usr/local/share/ca-certificates root/usr/local/share
[ ! -e /etc/pip.conf ] || cp /etc/pip.conf root/etc
printf '#!/bin/sh\\nexit 101\\n' | install /dev/stdin root/usr/sbin/policy-rc.d
mount -t proc proc root/proc
DEBIAN_FRONTEND=noninteractive chroot root sh -ec '
    update-ca-certificates
    apt-get -o Dpkg::Options::=--force-unsafe-io install -y --no-install-recommends linux-image-cloud-amd64 \
        systemd-sysv udev dbus dbus-user-session libpam-systemd polkitd sudo openssh-server e2fsprogs iproute2 procps \
        curl bubblewrap haproxy
    apt-get clean
    useradd --create-home --shell /bin/bash ann
    systemctl enable systemd-networkd
    systemctl mask apt-daily.timer apt-daily-upgrade.timer'
cd root
rm usr/sbin/policy-rc.d
echo 'ann ALL=(ALL) NOPASSWD: ALL' > etc/sudoers.d/ann
echo '/dev/vda / ext4 defaults 0 1' > etc/fstab
echo server > etc/hostname
echo '127.0.0.1 localhost server' > etc/hosts
printf '[Match]\\nType=ether\\n[Network]\\nAddress=10.0.2.15/24\\nGateway=10.0.2.2\\n' > etc/systemd/network/a.network
"""
# The package is installed here, at this machine's speed and with its network.
_BUILD_DISK = """
tree=$0 checkout=$1
mkdir changes work root
mount -t overlay overlay -o "lowerdir=$tree,upperdir=changes,workdir=work" root
ssh-keygen -q -t ed25519 -N '' -f key
install -D key.pub root/home/ann/.ssh/authorized_keys
mkdir root/home/ann/fleet
git -C "$checkout" ls-files -z --cached --others --exclude-standard |
    tar -C "$checkout" -c --null --ignore-failed-read -T - | tar -C root/home/ann/fleet -x
chroot root chown -R ann: /home/ann
mount -t proc proc root/proc
chroot root su - ann -c 'python3 -m venv venv && . venv/bin/activate && fleet/tools/install server'
chroot root sh -ec 'venv=/opt/fleet-coordinator/v1; python3 -m venv $venv
    PYTHON=$venv/bin/python /home/ann/fleet/tools/install server'
umount root/proc
echo '. ~/venv/bin/activate' >> root/home/ann/.profile
mkfs.ext4 -q -d root disk.img 12G
"""


def _run_isolated(script: str, *arguments: str | Path, directory: Path) -> None:
    """Run a script whose mounts and processes end with it."""
    command = ["unshare", "--mount", "--pid", "--kill-child", "bash", "-eo", "pipefail", "-c", script, *arguments]
    subprocess.run(command, cwd=directory, env={"PATH": SYSTEM_PATH}, stdin=subprocess.DEVNULL, check=True)


def _debian_tree() -> Path:
    """Return the cached files of a server without the package."""
    if os.geteuid() or platform.machine() != "x86_64":
        pytest.skip("needs root on x86-64")
    if not all(map(shutil.which, ("debootstrap", "qemu-system-x86_64", "ssh", "micromamba"))):
        pytest.fail(
            "install micromamba, and run: apt-get install debootstrap qemu-system-x86 openssh-client", pytrace=False
        )
    directory = cache_directory() / f"server-{hashlib.sha256(_BUILD_TREE.encode()).hexdigest()[:8]}"

    def build() -> None:
        directory.mkdir()
        _run_isolated(_BUILD_TREE, machine_sources()[0].uri, directory=directory)

    create_once(directory, build)
    return directory / "root"


def _has_working_kvm(kernel: Path) -> bool:
    """Boot the kernel without a disk, and return whether it gets as far as missing one."""
    command = [*_QEMU, *_KVM, "-no-reboot", "-serial", "stdio"]
    command += ["-kernel", str(kernel), "-append", "console=ttyS0 panic=-1"]
    try:
        trial = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, timeout=KVM_TRIAL_S)
    except subprocess.TimeoutExpired:
        return False
    return b"Unable to mount root fs" in trial.stdout


class VirtualMachine:
    """A server whose disk outlasts its power. The console's output is in `console.log` in its directory."""

    def __init__(self, directory: Path) -> None:
        """Build the disk."""
        tree = _debian_tree()
        _run_isolated(_BUILD_DISK, tree, ROOT, directory=directory)
        self._directory = directory
        (self._kernel,) = tree.glob("boot/vmlinuz-*")
        (self._initrd,) = tree.glob("boot/initrd.img-*")
        self._processor = _KVM if _has_working_kvm(self._kernel) else _EMULATOR
        (self._ssh_port,) = free_ports(1)
        self._qemu: subprocess.Popen[bytes] | None = None

    def power_on(self) -> None:
        """Boot, and wait until ann can log in."""
        command = ["setpriv", "--pdeathsig=KILL", *_QEMU, *self._processor, "-no-reboot"]
        command += ["-kernel", str(self._kernel), "-initrd", str(self._initrd)]
        command += ["-append", "root=/dev/vda ro console=ttyS0 quiet mitigations=off"]
        command += ["-drive", "file=disk.img,format=raw,if=virtio", "-device", "virtio-rng-pci"]
        command += ["-netdev", f"user,id=net,restrict=on,hostfwd=tcp:127.0.0.1:{self._ssh_port}-:22"]
        command += ["-device", "virtio-net-pci,netdev=net,romfile=", "-serial", "stdio"]
        with (self._directory / "console.log").open("ab") as log:
            qemu = subprocess.Popen(command, cwd=self._directory, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        self._qemu = qemu

        def accepts_login() -> bool:
            assert qemu.poll() is None, f"QEMU has exited; see {log.name}"
            return subprocess.run(self._ssh("true"), stdin=subprocess.DEVNULL, capture_output=True).returncode == 0

        wait_until(accepts_login, "the server boots", GUEST_WAIT_S)

    def cut_power(self) -> None:
        """Kill QEMU, so that the guest loses whatever it has not written to its disk."""
        if self._qemu:
            self._qemu.kill()
            self._qemu.wait()

    def reboot(self) -> None:
        """Shut down in order, and boot again."""
        assert self._qemu
        self.run("sudo systemctl reboot", status=None)  # The connection may close first.
        self._qemu.wait(GUEST_WAIT_S)
        self.power_on()

    def run(self, script: str, status: int | None = 0) -> str:
        """Run a script in a new session of ann's, check its exit status unless that is None, and return its output."""
        done = subprocess.run(self._ssh(script), input="", capture_output=True, text=True, timeout=2 * GUEST_WAIT_S)
        assert status in (None, done.returncode), f"{script}\n{done.stdout}{done.stderr}"
        return done.stdout + (done.stderr if done.returncode else "")

    @contextmanager
    def running(self, script: str) -> Iterator[Iterator[str]]:
        """Run a script during the block, and yield the lines of its output."""
        command = self._ssh(script)
        with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True) as ssh:
            assert ssh.stdout
            try:
                yield ssh.stdout
            finally:
                ssh.kill()

    def wait_for(self, script: str) -> None:
        """Repeat a script until it succeeds."""
        check_time = f"((SECONDS < {GUEST_WAIT_S:.0f})) || {{ cat ~/last; exit 1; }}"
        self.run(f"until {{ {script}; }} &> ~/last; do {check_time}; sleep 3; done")

    def write(self, path: str, text: str) -> None:
        """Create a file of ann's, and its directory."""
        self.run(f"printf %s {shlex.quote(text)} | install -D -m 644 /dev/stdin {path}")

    def _ssh(self, script: str) -> list[str]:
        options = ["StrictHostKeyChecking=no", "UserKnownHostsFile=/dev/null", "LogLevel=ERROR", "ConnectTimeout=30"]
        command = ["ssh", "-F", "none", "-i", str(self._directory / "key"), "-p", str(self._ssh_port)]
        command += [f"-o{each}" for each in options]
        return [*command, "ann@127.0.0.1", shlex.join(["bash", "--login", "-eo", "pipefail", "-c", script])]

"""Network hosts on one Linux machine, for the tests and benchmarks in which a link or a whole machine fails.

Each host is a network namespace with a link to one bridge. Whoever operates them is on that bridge too.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
from contextlib import suppress
from typing import Literal

import psutil

OPERATOR = 100
"""The number in the operator's address. The hosts have the numbers 1 to 7."""
NETWORK = """
mount -t tmpfs none /run
ip link set lo up; ip link add hub type bridge; ip address add 10.9.0.100/24 dev hub; ip link set hub up
for n in 1 2 3 4 5 6 7; do
    ip netns add h$n; ip link add v$n type veth peer name eth0 netns h$n; ip link set v$n master hub up
    ip -n h$n address add 10.9.0.$n/24 dev eth0; ip -n h$n link set eth0 up; ip -n h$n link set lo up
done
"$@"
"""


def can_create_hosts() -> bool:
    """Return whether this machine has iproute2, and lets this user create namespaces."""
    has_programs = all(map(shutil.which, ("ip", "unshare", "nsenter")))
    return has_programs and subprocess.call([*_unshare(), "true"]) == 0


def with_hosts(*command: str) -> list[str]:
    """Return a command that creates the hosts, and runs `command` as their operator. All processes end with it."""
    return [*_unshare(), "sh", "-ec", NETWORK, "sh", *command]


def _unshare() -> list[str]:
    command = ["unshare", "--net", "--mount-proc", "--pid", "--kill-child"]
    is_root = sys.platform == "linux" and os.geteuid() == 0
    return command if is_root else [*command, "--map-root-user"]


def on_host(host: int, *command: str) -> list[str]:
    """Return a command that runs `command` on a host."""
    return ["nsenter", f"--net=/run/netns/h{host}", *command]


def address_of(host: int) -> str:
    """Return the IP address of a host, or of OPERATOR."""
    return f"10.9.0.{host}"


def set_link(host: int, state: Literal["up", "down"]) -> None:
    """Connect or disconnect a host. Nothing tells the others that their packets are lost."""
    subprocess.run(["ip", "link", "set", f"v{host}", state], check=True)


def signal_all(host: int, number: int) -> None:
    """Signal every process of a host, including its instances and handlers."""
    for process_id in psutil.pids():
        with suppress(OSError):  # The process may have exited.
            if os.path.samefile(f"/proc/{process_id}/ns/net", f"/run/netns/h{host}"):
                os.kill(process_id, number)


def cut_power(host: int) -> None:
    """End a host without a word. Its link goes first, or its kernel would close the connections."""
    set_link(host, "down")
    signal_all(host, signal.SIGKILL)

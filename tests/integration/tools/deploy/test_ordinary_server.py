"""Follow the guide to `clusterctl serve` on a virtual machine, as an ordinary user. The tests run in order.

A container cannot show what these tests are for: cgroups v2, a small memory, a real boot, and a power cut.
"""

from __future__ import annotations

import json
import shlex
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import Any

import pytest

from tests.integration.tools.deploy.virtual_machine import GUEST_WAIT_S, MEMORY_MB, VirtualMachine
from tests.support.samples import block, blocks

pytestmark = [pytest.mark.campaign, pytest.mark.timeout(4 * GUEST_WAIT_S)]

APP = Path(__file__).with_name("server_app.py").read_text()
DIRECTORY = "~/.local/state/coordinator/serve"
CONFIG = f"export CLUSTER_CONFIG={DIRECTORY}/cluster.toml"
CURL = f'curl -sSf --cacert {DIRECTORY}/certificates/authority.crt -H "Authorization: Bearer $(cat {DIRECTORY}/token)"'
GATEWAY = "https://localhost:7501"
WORKER_ID = "pgrep --oldest -f 'bin/worker-[a]gent'"
# No process maps this memory, so only a cgroup counts it.
HIDE_400_MB = """python3 -c '
import ctypes, os
os.posix_fallocate(ctypes.CDLL(None).memfd_create(b"x", 0), 0, 400 << 20)
print("survived")'"""
SMALL_SANDBOXES = f"CLUSTER__SANDBOX__MEMORY_BYTES_MAX={100 << 20}"
_KEEP_ONE_MACHINE = """
import dataclasses, pathlib
from coordinator.common.config.loader import parse, render

for path in pathlib.Path("prod").rglob("cluster.toml"):
    config = parse(path.read_text(), str(path))
    placement = dataclasses.replace(config.placement, replicas=1)
    state = dataclasses.replace(config.state, min_in_sync=1)
    path.write_text(render(dataclasses.replace(config, masters=config.masters[:1], placement=placement, state=state)))
"""


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[VirtualMachine]:
    """A new server with the agent in `~/agent`."""
    directory = tmp_path_factory.mktemp("server")
    machine = VirtualMachine(directory)
    try:
        machine.power_on()
        machine.write("agent/my_agent.py", APP)
        yield machine
        (directory / "journal.log").write_text(machine.run("sudo journalctl"))
    finally:
        machine.cut_power()


def run_task(server: VirtualMachine, name: str, *, user: str = "ann", **arguments: object) -> dict[str, Any]:
    """Submit a task to the service's gateway, and return it once it has ended."""
    url = f"{GATEWAY}/v1/tasks"
    task = json.loads(
        server.run(f"{CURL} '{url}/{name}?user={user}&wait_s=30' -d {shlex.quote(json.dumps(arguments))}")
    )
    while task["state"] in ("waiting", "running"):
        task = json.loads(server.run(f"{CURL} '{url}/{task['id']}?wait_s=30'"))
    return dict(task)


def shell(server: VirtualMachine, command: str, user: str = "ann") -> str:
    """Run a command in a user's sandbox, and return its output and exit status."""
    task = run_task(server, "shell", user=user, command=command)
    assert task["state"] == "succeeded", task
    return str(task["result"])


def assert_killed(task: dict[str, Any]) -> None:
    """The kernel picks the largest process, which is the sandbox's own if the program has hidden its memory."""
    assert task["result"] == "exit status -9" or "exceeded a limit" in task["error"], task


def wait_for_reply(server: VirtualMachine, address: str = GATEWAY) -> None:
    """Wait until the agent answers at an address."""
    server.wait_for(f"""{CURL} '{address}/v1/tasks/chat?user=ann&wait_s=30' -d '{{"message": "hi"}}' | grep 're hi'""")


def test_in_a_terminal_status_says_how_to_get_exact_limits(server: VirtualMachine) -> None:
    """The cgroup of an ssh session belongs to root."""
    assert "tmpfs" in server.run("stat -f -c %T /tmp")
    assert "cgroup2" in server.run("stat -f -c %T /sys/fs/cgroup")
    serve, call = blocks("deploy/serve.md", "Start on one machine")
    said = server.run(
        f"cd agent; set -m; {serve.strip()} &> ~/log &\n"
        "until grep -q '^Serving' ~/log; do kill -0 $! || { cat ~/log; exit 1; }; sleep 2; done\n"
        f"{call}\nkill -INT $!; wait $!"
    )
    assert "re hi" in said
    (warning,) = (line for line in said.splitlines() if "approximate" in line)
    assert warning.startswith("warning: ")
    assert "`clusterctl serve install`" in warning


def test_the_installation_tells_a_slow_start_from_a_crash(server: VirtualMachine) -> None:
    """It also warns on a distribution that gives a user's services only seconds at a reboot."""
    install = f"cd agent; exec 2>&1; {block('deploy/serve.md', 'Install it as a service')}"
    override = ".config/systemd/user/fleet.service.d/start.conf"
    server.write(override, "[Service]\nExecStart=\nExecStart=false\n")
    assert "has exited" in server.run(install, status=1)

    server.write(override, "[Service]\nExecStart=\nExecStart=sh -c 'sleep 65; exec %h/venv/bin/clusterctl serve'\n")
    server.write("timeout.conf", "[Service]\nTimeoutStopSec=5\n")
    server.run("sudo install -Dt /run/systemd/system/user@.service.d timeout.conf; sudo systemctl daemon-reload")
    said = server.run(install)
    assert "not serving yet" in said
    assert "gives your account's services 5 s to stop" in said
    server.run(f"rm {override}; systemctl --user daemon-reload")
    server.run("sudo rm -r /run/systemd/system/user@.service.d; sudo systemctl daemon-reload")


def test_the_service_has_exact_limits(server: VirtualMachine) -> None:
    """Its stop fits into the time of a reboot, and a reload works although its cgroup is divided."""
    assert server.run("systemctl --user show --value -p TimeoutStopUSec fleet") == "1min 50s\n"
    assert server.run("systemctl show --value -p TimeoutStopUSec user@$UID") == "2min\n"
    assert "approximate" not in server.run(f"{CONFIG}; clusterctl status")
    server.run(block("deploy/serve.md", "Deploy a change"))


def test_workspaces_do_not_need_tmp(server: VirtualMachine) -> None:
    """A file outlasts the cleaner of /tmp, and a full /tmp stops nobody from saving."""
    assert shell(server, "echo kept > notes") == "exit status 0"
    server.run("sudo find /tmp -mindepth 1 -delete; cat /dev/zero > /tmp/filler || true")
    assert shell(server, "head -c 5M /dev/urandom > large", user="bob") == "exit status 0"
    assert shell(server, "cat notes") == "kept\nexit status 0"
    server.run("rm /tmp/filler")


def test_hungry_tasks_die_and_the_worker_keeps_its_lease(server: VirtualMachine) -> None:
    """With default settings, two handlers and a sandbox each want more memory than the machine has."""
    worker_id = server.run(WORKER_ID)
    node_events = f"{CONFIG}; clusterctl events --kind node"
    events_before = server.run(node_events)
    since = server.run("date +@%s").strip()
    megabytes = 3 * MEMORY_MB // 2
    server.run(f"""{CURL} '{GATEWAY}/v1/tasks/hog?user=bob' -d '{{"megabytes": {megabytes}}}'""")
    task = run_task(server, "hog", megabytes=megabytes)
    assert task["state"] == "failed", task
    assert "memory" in task["error"]
    assert len(task["attempts"]) in (3, 4), "the crash of a process that ran both tasks counts against neither"
    server.wait_for(f"{CONFIG}; clusterctl tasks list --state failed --user bob | grep hog")
    assert shell(server, f"python3 -c '[bytearray(1 << 20) for _ in range({megabytes})]'").endswith("exit status -9")

    assert server.run(WORKER_ID) == worker_id
    log = server.run(f"sudo journalctl --since {since}")
    assert "CONSTRAINT_MEMCG" in log
    assert "CONSTRAINT_NONE" not in log, "the machine itself never ran out of memory"
    assert server.run(node_events) == events_before, "the masters never suspected the worker"
    assert {attempt["outcome"] for attempt in task["attempts"]} == {"crashed"}


def test_the_limit_of_a_sandbox_bites_after_any_restart(server: VirtualMachine) -> None:
    """It does so after a crash of `serve`, whose cgroup was divided, and after one of the worker."""
    server.run(f"echo {SMALL_SANDBOXES} >> {DIRECTORY}/worker.env")
    for crash in ("systemctl --user kill --signal=KILL --kill-whom=main fleet", f"kill -KILL $({WORKER_ID})"):
        worker_id = server.run(WORKER_ID).strip()
        server.run(crash)
        server.wait_for(f"! kill -0 {worker_id}")
        wait_for_reply(server)
        assert_killed(run_task(server, "shell", command=HIDE_400_MB))


def test_a_reboot_brings_back_the_service_and_the_proxy(server: VirtualMachine) -> None:
    """Both stop in order, and start without a login."""
    install_unit = block("deploy/proxy.md", "As a service")  # The image has root's installation.
    site = f"{DIRECTORY}/certificates/master-m1"  # Its certificate is valid for localhost.
    server.run(f"cat {site}.crt {site}.key | sudo install -D -m 600 /dev/stdin /etc/ssl/private/site.pem")
    server.run(f"{CONFIG}\n{install_unit}")
    assert "/home/" not in server.run("systemctl cat fleet-proxy"), "root runs nothing of the agent's account"
    wait_for_reply(server, "https://localhost")
    server.reboot()
    wait_for_reply(server, "https://localhost")
    server.run("systemctl is-active fleet-proxy; pgrep -u haproxy haproxy")
    assert shell(server, "cat notes") == "kept\nexit status 0"
    _, shutdown = server.run("sudo journalctl --boot -1 --output cat").split("System is rebooting")
    assert "worker w1 ended" in shutdown
    assert "timed out" not in shutdown
    server.run("sudo systemctl disable --now fleet-proxy haproxy")


def test_a_power_cut_loses_no_acknowledged_write(server: VirtualMachine) -> None:
    """Each number is printed once its task has succeeded. The power fails while more are being written."""
    submit = f"""{CURL} '{GATEWAY}/v1/tasks/append?user=ann&wait_s=30' -d '{{"number": '$number'}}'"""
    with server.running(f"for number in $(seq 900); do {submit} | grep -q succeeded && echo $number; done") as lines:
        acknowledged = [int(line) for line in islice(lines, 30)]
        server.cut_power()
        acknowledged += map(int, lines)
    assert len(acknowledged) >= 30
    server.power_on()
    wait_for_reply(server)
    stored = run_task(server, "numbers")["result"]
    assert set(acknowledged) <= set(stored)
    assert stored == sorted(set(stored)), "each is stored once, and in order"


def test_separate_accounts_have_exact_limits(server: VirtualMachine) -> None:
    """This machine is the first of the three in the guide to Linux machines, with the others taken out."""
    server.run("systemctl --user disable --now fleet")
    server.run("cd agent; clusterctl init machines ~/prod 10.0.2.15 10.0.2.16 10.0.2.17 --app my_agent:app")
    server.run(f"python -c {shlex.quote(_KEEP_ONE_MACHINE)}")
    server.run(
        f"export {SMALL_SANDBOXES}; sudo -E /opt/fleet-coordinator/v1/bin/clusterctl serve install "
        "--separate-accounts --bundle prod/machines/10.0.2.15 --env CLUSTER__SANDBOX__MEMORY_BYTES_MAX"
    )
    operator = "cd agent; export CLUSTER_CONFIG=~/prod/cluster.toml"
    server.wait_for("curl -f localhost:7401/health/worker")
    server.run(f"{operator}; clusterctl deploy; clusterctl wait")
    assert "approximate" not in server.run(f"{operator}; clusterctl status")
    token = server.run(f"{operator}; clusterctl tokens create website").strip()
    request = f"-H 'Authorization: Bearer {token}' -d {shlex.quote(json.dumps({'command': HIDE_400_MB}))}"
    assert_killed(json.loads(server.run(f"curl -ksSf {request} '{GATEWAY}/v1/tasks/shell?user=ann&wait_s=45'")))
    server.run("sudo systemctl reload fleet-worker")

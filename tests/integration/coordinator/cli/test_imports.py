"""A command imports only what it uses, because imports are most of its time."""

import asyncio
import subprocess
import sys

import coordinator.client
from tests.integration.coordinator.cli.test_state_cli import CONFIG
from tests.support.fakes.cluster import cluster, one_shard

SLOW = {"aiohttp", "coordinator.common.config.settings", "prometheus_client", "psutil", "pydantic", "rich", "yaml"}
UNUSED_BY_STATE = {
    "coordinator.api.records",
    "coordinator.api.v1.task_pb2",
    "coordinator.apps",
    "coordinator.core",
    "coordinator.fleet",
    "ctypes",
}
OWN_MODULES_MAX = 115
"""How many of our modules `state get` may import."""
LIGHT_COMMANDS = """
    alerts, blobs, bottlenecks, capacity, certs, channels, chat, connections, cron list, events, machines, masters,
    metrics, moves, nodes list, pools, queues, quota, rebalance, residents, scale roll, schedules, secrets, shards,
    state, tasks, threads, tokens, wait
"""
LOAD_COMMANDS = """
import sys, click
from coordinator.cli.main import cli
import coordinator.common.console.errors
for words in sys.argv[1].split(","):
    command = cli
    for name in words.split():
        command = command.get_command(click.Context(command), name)
    assert command.callback, words
    slow = set(sys.argv[2:]) & set(sys.modules)
    assert not slow, f"{words.strip()} imports {slow}"
"""


async def test_state_get_imports_few_modules(tmp_path):
    """From reading the configuration to printing the table, it loads no other feature and no slow library."""
    async with cluster(one_shard()) as c:
        await c.client.put("ann", "name", b"Ann")
        config = tmp_path / "cluster.toml"
        config.write_text(CONFIG.format(c.master.address))
        code = "import sys; from coordinator.cli.main import run; run(); print(*sys.modules)"
        command = [sys.executable, "-c", code, "--config", str(config), "state", "get", "ann", "name"]
        output = await asyncio.to_thread(subprocess.check_output, command, text=True)
    _, row, last_line = output.splitlines()
    modules = set(last_line.split())
    assert row.split() == ["name", "1", "3", "Ann"]
    assert not modules & (SLOW | UNUSED_BY_STATE)
    assert len([name for name in modules if name.startswith("coordinator")]) <= OWN_MODULES_MAX


def test_everyday_commands_import_no_slow_library():
    """Commands that only call the cluster load neither the whole configuration nor a library for rare options."""
    done = subprocess.run([sys.executable, "-c", LOAD_COMMANDS, LIGHT_COMMANDS, *SLOW], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr


def test_the_clients_names_load_on_first_use():
    """Every exported name resolves, and `dir` lists it."""
    for name in coordinator.client.__all__:
        assert getattr(coordinator.client, name).__name__.rpartition(".")[2] == name
    assert set(coordinator.client.__all__) <= set(dir(coordinator.client))

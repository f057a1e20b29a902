"""Deadlines on a real cluster, from every kind of caller."""

import asyncio
from collections.abc import Iterator
from contextlib import suppress

import aiohttp
import pytest
from click.testing import CliRunner

from coordinator.cli.main import cli
from coordinator.client import TaskExpired, WouldMissDeadline
from coordinator.dev.local_cluster import LocalCluster
from tests.support.app_cluster import app_cluster
from tests.support.gateway import gateway_address
from tests.support.waiting import WAIT_S, wait_until

pytestmark = [pytest.mark.behaviour, pytest.mark.full]

APP = """
import asyncio
from coordinator.client import WouldMissDeadline
from worker_agent import App, Context

app = App()

@app.task(serial=True)
async def nap(ctx: Context, seconds: float) -> None:
    await asyncio.sleep(seconds)

@app.task()
async def call_nap(ctx: Context) -> str:
    try:
        await ctx.call("nap", {"seconds": 0})
    except WouldMissDeadline:
        return "refused"
    return "done"

@app.task()
async def need_nap(ctx: Context, deadline_s: float = 0) -> None:
    await ctx.call("nap", {"seconds": 0}, deadline_s=deadline_s)

@app.task()
async def family(ctx: Context) -> None:
    await ctx.submit("nap", {"seconds": 0})
    await ctx.call("nap", {"seconds": 0.01}, detached=True)
    await ctx.call("nap", {"seconds": 0.02}, deadline_s=9000)
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    directory = tmp_path_factory.mktemp("deadlines")
    (directory / "deadline_app.py").write_text(APP)
    with app_cluster(directory, "deadline_app:app", workers=1) as running:
        yield running


def test_every_caller_is_refused_behind_a_long_line(cluster: LocalCluster) -> None:
    """The client, the command line, the gateway and a parent get the same error. Another user is served."""
    tasks = cluster.client().tasks
    tasks.submit("nap", {"seconds": 1}, user="ann").result(WAIT_S)
    tasks.submit_many([{"name": "nap", "arguments": {"seconds": 600}, "user": "ann"}] * 200)
    with pytest.raises(WouldMissDeadline, match="would probably miss its deadline"):
        tasks.submit("nap", {"seconds": 0}, user="ann", deadline_s=100)

    command = 'tasks submit nap --user ann --args {"seconds":0} --deadline 100 --wait'
    result = CliRunner().invoke(cli, ["--config", str(cluster.config_path), *command.split()])
    assert result.exit_code
    assert "would probably miss its deadline" in result.output

    url = f"http://{gateway_address(cluster, 'w1')}/v1/tasks/nap?user=ann&deadline_s=100"
    headers = {"Authorization": f"Bearer {cluster.client().tokens.create('web')}"}

    async def post() -> None:
        async with aiohttp.request("POST", url, json={"seconds": 0}, headers=headers) as response:
            body = await response.json()
            assert (response.status, body["code"], body["definite"]) == (429, "WouldMissDeadline", True)

    asyncio.run(post())
    assert tasks.submit("call_nap", user="ann", deadline_s=100).result(WAIT_S) == "refused"
    assert tasks.submit("call_nap", user="bob", deadline_s=100).result(WAIT_S) == "done"
    shared = tasks.submit("need_nap", user="ann", deadline_s=100).wait(WAIT_S)
    assert (shared.state, len(shared.attempts)) == ("expired", 1)
    own = tasks.submit("need_nap", {"deadline_s": 1}, user="ann", deadline_s=1000, attempts_max=1).wait(WAIT_S)
    assert own.state == "failed"


def test_only_an_awaited_child_shares_the_deadline(cluster: LocalCluster) -> None:
    """A child that may outlive its parent keeps its own limit."""
    tasks = cluster.client().tasks
    parent = tasks.submit("family", user="cy", deadline_s=1000).wait(WAIT_S)
    children = [tasks.handle(each.id).get() for each in tasks.list(user="cy", name="nap").tasks]
    (shared,) = (each for each in children if each.has_deadline)
    assert (len(children), shared.arguments) == (3, '{"seconds":0.02}')
    assert abs(shared.expires_unix_ms - parent.expires_unix_ms) < 1000 * WAIT_S


def test_a_flood_leaves_no_backlog(cluster: LocalCluster) -> None:
    """After a flood of ten minutes' work, the same user's next requests are served."""
    tasks = cluster.client().tasks
    tasks.submit_many([{"name": "nap", "arguments": {"seconds": 1}, "user": "di", "deadline_s": 2}] * 600)

    def is_served() -> bool:
        with suppress(WouldMissDeadline, TaskExpired):
            return tasks.submit("nap", {"seconds": 0}, user="di", deadline_s=2).result(WAIT_S) is None
        return False

    wait_until(is_served, "a new request succeeds")

"""On a worker with default settings, an effect happens only as often as its code and its approver allow."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from coordinator.common.model.errors import InvalidRequest
from coordinator.local.local_cluster import LocalCluster
from tests.support.app_cluster import app_cluster, start_all
from tests.support.waiting import WAIT_S, wait_until

pytestmark = [pytest.mark.behaviour]

APP = """
import asyncio
from datetime import datetime
from zoneinfo import ZoneInfo
from worker_agent import App, Context, PermanentError, RetryAfter, Step, UserFacingError

app = App()
ERRORS = {
    "permanent": PermanentError("no such order"),
    "user": UserFacingError("No such order.", code="no_order"),
    "later": RetryAfter(3600),
    "other": ConnectionError("refused"),
}

def call(log: str, kind: str = "") -> None:
    with open(log, "a") as file:
        file.write("x")
    if kind:
        raise ERRORS[kind]

@app.task
async def pay(ctx: Context, log: str, senders: str | None) -> None:
    if await ctx.wait_for("pay", senders=senders, prompt="Pay?"):
        await ctx.step("pay", call, log)

@app.task
async def slip(ctx: Context, log: str, mistake: str) -> datetime:
    if mistake == "await":
        ctx.state.put("is_paid", True)
    if mistake == "closure":
        await ctx.step("pay", lambda: call(log))
    await ctx.step("pay", call, log)
    return datetime(2026, 3, 28, tzinfo=ZoneInfo("Europe/Oslo"))

@app.task
async def fan_out(ctx: Context, log: str, kind: str) -> None:
    async with asyncio.TaskGroup() as group:
        group.create_task(ctx.step("look up", call, log, kind))

@app.task
async def persist(ctx: Context, log: str) -> str:
    try:
        await ctx.step(Step("look up", retries=2), call, log, "other")
    except ConnectionError:
        return "gave up"
    return "found"
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    directory = tmp_path_factory.mktemp("cluster")
    (directory / "effects.py").write_text(APP)
    with app_cluster(directory, "effects:app", workers=1) as running:
        yield running


@pytest.fixture
def log(tmp_path: Path) -> Path:
    path = tmp_path / "calls"
    path.touch()
    return path


@pytest.mark.parametrize("senders", [None, "user"])
def test_a_no_does_not_pay(cluster, log, senders) -> None:
    task = cluster.client().tasks.submit("pay", {"log": str(log), "senders": senders}, user="ann")
    wait_until(lambda: task.get().wait.signals, "it waits")
    with pytest.raises(InvalidRequest, match="send true or false"):
        task.signal("pay", "no")
    task.signal("pay", False)
    task.result(WAIT_S)
    assert not log.read_text()


@pytest.mark.parametrize(
    ("mistake", "error", "calls"),
    [("await", "never awaited", ""), ("closure", "captures 'log'", ""), ("zone", "already run: 'pay'", "x")],
)
def test_a_mistake_fails_the_task(cluster, log, mistake, error, calls) -> None:
    ended = cluster.client().tasks.submit("slip", {"log": str(log), "mistake": mistake}, user="ann").wait(WAIT_S)
    assert ended.state == "failed"
    assert error in ended.error
    assert log.read_text() == calls


@pytest.mark.parametrize(("kind", "code"), [("permanent", ""), ("user", "no_order")])
def test_a_permanent_error_in_a_group_is_not_retried(cluster, log, kind, code) -> None:
    ended = cluster.client().tasks.submit("fan_out", {"log": str(log), "kind": kind}).wait(WAIT_S)
    assert (ended.state, ended.error_code, log.read_text()) == ("failed", code, "x")


def test_a_delay_in_a_group_is_kept(cluster, log) -> None:
    task = cluster.client().tasks.submit("fan_out", {"log": str(log), "kind": "later"})
    wait_until(lambda: task.get().failures, "an attempt fails")
    waiting = task.get()
    assert waiting.due_unix_ms - waiting.submitted_unix_ms >= 3_600_000
    assert log.read_text() == "x"


@pytest.mark.full
def test_a_kill_gives_a_step_no_further_retries(cluster, log) -> None:
    task = cluster.client().tasks.submit("persist", {"log": str(log)})
    wait_until(lambda: len(log.read_text()) >= 2, "it tries again")
    cluster.kill("w1")
    start_all(cluster)
    assert task.result(WAIT_S) == "gave up"
    assert len(log.read_text()) in (3, 4)  # The kill may have cut a try off before its failure was stored.

"""A rehearsal takes as long as its replays advance, and refuses if it cannot finish."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from coordinator.apps.deployments.rehearsal import process
from coordinator.apps.deployments.rehearsal.rehearse import Sample, rehearse, take_sample
from coordinator.apps.deployments.rehearsal.report import Report
from coordinator.common.config.sdk import LlmSettings
from coordinator.common.console.session import Session
from coordinator.common.model.errors import CoordinatorError
from coordinator.common.runtime.sources import RELEASE_VARIABLE
from coordinator.local.local_cluster import LocalCluster
from tests.support.app_cluster import app_cluster, start_all
from tests.support.waiting import wait_until

pytestmark = pytest.mark.full

ORDERS = 18
APP = """
import asyncio, time
from worker_agent import App, Context

app = App()

@app.task
async def order(ctx: Context) -> None:
    pass
    await ctx.step("charge", int)
    await ctx.wait_for("approval")

@app.task(timeout_s=9_999)
async def watch(ctx: Context) -> None:
    await ctx.step("begin", int)
    await asyncio.sleep(9_999)
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    directory = tmp_path_factory.mktemp("unfinished")
    (directory / "shop.py").write_text(APP)
    with app_cluster(directory, "shop:app", workers=1, stop_grace_s=0.1) as running:
        tasks = running.client().tasks
        orders = [tasks.submit("order", user=f"user{number}") for number in range(ORDERS)]
        watch = tasks.submit("watch")
        wait_until(lambda: all(each.get().wait.signals for each in orders) and list(watch.steps()), "the tasks wait")
        yield running


@pytest.fixture
def session(cluster: LocalCluster) -> Iterator[Session]:
    with closing(Session(config_path=cluster.config_path)) as opened:
        yield opened


def replay(session: Session, chosen: Sample, directory: Path, *, first_line: str = "pass") -> Report:
    (directory / "new_shop.py").write_text(APP.replace("pass", first_line))
    _, report = rehearse(
        session,
        "new_shop:app",
        chosen,
        hash_seed=0,
        environment=os.environ | {RELEASE_VARIABLE: str(directory)},
        llm=LlmSettings(),
        moves_running=True,
    )
    return report


def test_slow_handlers_are_all_checked(session: Session, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Together they take longer than the limit."""
    monkeypatch.setattr(process, "STALL_S_MAX", ORDERS - 3)
    report = replay(session, take_sample(session, names=["order"]), tmp_path, first_line="time.sleep(1)")
    assert (report.would_continue, report.refusal) == (ORDERS, "")


@pytest.mark.parametrize("line", ["time.sleep(9_999)", "while True: await ctx.state.get(str(time.time()))"])
def test_a_handler_that_hangs_refuses(
    session: Session, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, line: str
) -> None:
    """Reading from the cluster for ever is not progress."""
    monkeypatch.setattr(process, "STALL_S_MAX", 2)
    report = replay(session, take_sample(session, names=["order"]), tmp_path, first_line=line)
    assert f"stopped advancing with {ORDERS} tasks left" in report.refusal


def test_long_work_after_the_journal_does_not_refuse(session: Session, tmp_path: Path) -> None:
    """The real task is at the same place."""
    report = replay(session, take_sample(session, names=["watch"]), tmp_path)
    assert not report.refusal
    assert "has repeated its journal" in report.not_checked[0].reason


def test_shards_that_do_not_answer_refuse(cluster: LocalCluster, session: Session, tmp_path: Path) -> None:
    """They fail before the tasks are listed, or before their journals are read."""
    chosen = take_sample(session, 2)
    session.close()
    session.timeout_s = 3
    cluster.kill(cluster.worker_ids[0])
    try:
        assert "could not read 2 tasks" in replay(session, chosen, tmp_path).refusal
        with pytest.raises(CoordinatorError, match="did not answer; try again"):
            take_sample(session)
    finally:
        start_all(cluster)

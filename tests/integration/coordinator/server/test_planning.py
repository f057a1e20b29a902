"""Plans are computed in another process while the state continues to change."""

import asyncio
from concurrent.futures import Future
from dataclasses import replace
from typing import Any

import psutil
import pytest

from coordinator.api.v1 import command_pb2
from coordinator.common.model.codec import settings_to_proto
from coordinator.common.model.errors import Overloaded
from coordinator.core.placement.planner import Planner
from coordinator.features.cron.machine.tables import JOBS
from coordinator.features.cron.placement import place_jobs
from coordinator.server.planner_process import DRY_RUNS_MAX, INLINE_ROWS_MAX, PlannerProcess
from tests.support.drivers.control import operations
from tests.support.fakes.placement import assigned, cluster, named, with_jobs, with_node, worker
from tests.unit.coordinator.core.control.test_balance import SETTINGS, Scene


async def test_the_planner_process_follows_the_state_and_survives_a_kill(caplog: pytest.LogCaptureFixture) -> None:
    """Its results equal local ones after rows are added and deleted, and it ends with its owner."""
    local, ready = Planner(SETTINGS), asyncio.Event()
    small = with_jobs(assigned(cluster(named(3), shards=INLINE_ROWS_MAX + 1), local), "job")
    grown, now_ms = with_node(small, worker("new")), small.time_ms
    others = set(psutil.Process().children())
    process = PlannerProcess(SETTINGS, ready.set)
    try:
        jobs = process.submit(place_jobs, small, tables=[JOBS.name])
        await ready.wait()
        assert jobs.result() == place_jobs(local, small) != []
        for state in (grown, small):
            assert await process.dry_run(Planner.plan, state, now_ms) == local.plan(state, now_ms)
        assert not caplog.messages
        [child] = set(psutil.Process().children()) - others
        child.kill()
        assert await process.dry_run(Planner.plan, grown, now_ms) == local.plan(grown, now_ms)
        runs = [process.dry_run(Planner.plan, grown, now_ms) for _ in range(DRY_RUNS_MAX + 1)]
        *plans, excess = await asyncio.gather(*runs, return_exceptions=True)
        assert plans == [local.plan(grown, now_ms)] * DRY_RUNS_MAX
        assert isinstance(excess, Overloaded)
    finally:
        await process.close()
    assert set(psutil.Process().children()) <= others


@pytest.mark.parametrize(("change", "starts"), [("pause", 0), ("drain the target", 0), ("unrelated join", 2)])
def test_a_late_plan_starts_only_valid_moves(change: str, starts: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """An operator's command takes effect even if it arrives while a plan is being computed."""
    scene, late = Scene(), Future[Any]()
    scene.assign_all("w1", "w2")
    monkeypatch.setattr(scene.planner, "submit", lambda *_: late)
    scene.come("w3")
    assert scene.advance(0.2) == []
    plan = Planner(SETTINGS).plan(scene.machine.state, scene.wall)
    if change == "pause":
        settings = settings_to_proto(replace(scene.machine.state.settings, rebalance_paused=True))
        scene.run(change_settings=command_pb2.ChangeSettings(settings=settings))
    elif change == "drain the target":
        scene.run(drain_node=command_pb2.DrainNode(node_id="w3"))
    else:
        scene.come("w4")
    late.set_result(plan)
    assert operations(scene.settle(scene.advance(5))) == ["start_move"] * starts
    assert scene.next_wake is not None, "the change gets a plan of its own"

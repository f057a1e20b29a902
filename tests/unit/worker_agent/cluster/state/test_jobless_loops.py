"""Workers report the loops that users have enabled and no job runs."""

from __future__ import annotations

from coordinator.api.v1.catalog_pb2 import Catalog, TaskDefinition
from coordinator.api.v1.session_pb2 import ShardStats, ShardStatsReport
from coordinator.api.v1.state_pb2 import Mutation, WriteRequest
from coordinator.apps.schedules.model import define, define_loop
from coordinator.common.config.settings import StateSettings
from coordinator.common.model.keys import SCHEDULE_PREFIX
from tests.support.fakes.state import FakeHost, FakeShard, LocalState, Rows
from worker_agent.tasks.jobless_loops import JoblessLoops


async def test_an_enabled_loop_is_reported_until_it_has_a_job() -> None:
    """An ordinary schedule with a task's name is no loop, and neither is a task whose name begins that of a loop."""
    host = FakeHost(FakeShard(Rows()))
    state = LocalState(host, StateSettings())
    for definition in (define_loop("check_mail", ""), define("heartbeat", None, every_s=60)):
        row = Mutation(key=SCHEDULE_PREFIX + definition.task, put=definition.SerializeToString())
        await state.send(WriteRequest(user="ann", mutations=[row], include_hidden=True))
    catalog = Catalog(tasks={name: TaskDefinition() for name in ("check", "check_mail", "heartbeat")})
    loops = JoblessLoops(host, lambda: catalog)

    def reported() -> list[str]:
        report = ShardStatsReport(shards=[ShardStats(shard_id=1)])
        loops.add_to(report)
        return list(report.shards[0].loops_without_job)

    await loops.make_pass()
    assert reported() == ["check_mail"]
    catalog.loops["check_mail"].cron = "@hourly"
    assert reported() == []

"""The commands of scripts about cron, on the simulation of cron/world.py. Its oracle checks every entry and run."""

from __future__ import annotations

import random
from dataclasses import replace
from datetime import UTC, datetime

from coordinator.api.v1 import command_pb2, types_pb2
from coordinator.common.model import WallMs
from coordinator.common.model.cron import RetryPolicy
from coordinator.core.machine.state import Transition
from coordinator.features.cron.codec import job_spec_to_proto
from coordinator.features.cron.machine.tables import JOBS, LAUNCHES
from tests.sim.cron.jobs import load_loops
from tests.sim.cron.world import World, without_looks_at_the_clock
from tests.sim.scripted.script import Interpreter

SEED = 0
"""Its slice of the year begins at midnight."""
RUN_S = 20.0


class _World(World):
    def __init__(self, script: Interpreter) -> None:
        super().__init__(SEED)
        self._script = script
        for master in self.masters.values():
            master.offset_ms = 0

    def fate(self, rng: random.Random, spec: types_pb2.CronJobSpec) -> tuple[float, int]:
        return RUN_S, types_pb2.LAUNCH_STATE_SUCCEEDED

    def apply(self, command: command_pb2.Command, wall: WallMs) -> Transition:
        before = LAUNCHES.of(self.state)
        transition = super().apply(command, wall)
        for record in transition.records:
            if record.kind in ("node", "job"):
                self._script.say(f"log: {record.kind} {record.subject}: {record.message}")
        for key, launch in sorted(LAUNCHES.of(self.state).items()):
            earlier = before.get(key)
            if earlier is None or (earlier.state, earlier.attempt) != (launch.state, launch.attempt):
                time = datetime.fromtimestamp(launch.scheduled_at_ms / 1_000, UTC)
                worker = f" on {launch.worker}" if launch.worker else ""
                state = launch.state.name.lower()
                self._script.say(f"log: launch {time:%H:%M}, attempt {launch.attempt}: {state}{worker}")
        return transition


class CronScript(Interpreter):
    """Three masters, three workers, and a job that is due every minute and runs for RUN_S."""

    _world: _World

    def do_cluster(self, *, retry: str) -> None:
        """Start the cluster at midnight, create the job with a retry policy, and show its workers."""
        world = self._world = _World(self)
        self.stack.enter_context(without_looks_at_the_clock())
        self.stack.callback(world.check_all)
        workers = [world.add_worker(name) for name in ("w1", "w2", "w3")]
        world.thaw()
        world.elect()
        world.operator(bootstrap_cluster=command_pb2.BootstrapCluster(cluster_id="cron", shards=1))
        for worker in workers:
            worker.start()
        world.time.run_until(world.time.now + 5.0)
        spec = replace(load_loops()[0], id="tick", schedule="* * * * *", jitter_s=0.0, retry=RetryPolicy[retry.upper()])
        world.operator(apply_job=command_pb2.ApplyJob(spec=job_spec_to_proto(spec), source="api"))
        world.time.run_until(world.time.now + 5.0)
        self.forget_output()
        self.do_job()

    def do_until(self, time: str) -> None:
        """Let time pass until the clock shows HH:MM:SS."""
        world = self._world
        now = datetime.fromtimestamp(world.true_ms / 1_000, UTC)
        end = datetime.combine(now.date(), datetime.strptime(time, "%H:%M:%S").time(), UTC)
        world.time.run_until(world.time.now + (end - now).total_seconds())

    def do_kill(self, name: str) -> None:
        """Cut the power of a worker, which ends its runs."""
        self._world.thaw()
        self._world.workers[name].kill(is_machine=True)

    def do_kill_leader(self) -> None:
        """Kill the leader. Another master takes over within two seconds."""
        self._world.lose_leader(is_killed=True)

    def do_job(self) -> None:
        """Show the job's owner and standbys."""
        job = JOBS.of(self._world.state)["tick"]
        self.say(f"owner {job.owner}, standbys {' '.join(job.standbys)}")

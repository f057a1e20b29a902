"""Run a master as another release: `python -m tests.support.release_master first|old|new ARGUMENTS`.

The old release has no `set_job_paused` command. The new one introduces it at the next cluster version, in a feature
that also creates a job and keeps trying to pause it. The first release reports 0.1.0, and has cluster version 1.
"""

import sys
from contextlib import suppress
from dataclasses import replace

import coordinator
from coordinator.api.v1 import command_pb2, types_pb2
from coordinator.common import feature_list as features
from coordinator.common.model import Monotonic, WallMs, cluster_version
from coordinator.common.model.cluster_version import CLUSTER_VERSION
from coordinator.common.model.errors import CoordinatorError
from coordinator.core.control.feature import ControlPart, LeaderContext, Subscription
from coordinator.core.control.interface import Event, ProposalEnded, Propose, Reaction
from coordinator.core.machine import machine
from coordinator.core.machine.feature import MachinePart
from coordinator.core.serving import Master, ServerPart
from coordinator.features.cron.machine import jobs, part
from coordinator.server.main import main

NEW_VERSION = CLUSTER_VERSION + 1
JOB = "yearly"


class Pauser:
    """Proposes the new command ten times a second and reports the last error."""

    def __init__(self, leader: LeaderContext) -> None:
        self._tokens = leader.tokens
        self._due = leader.now
        self.errors: list[str] = []

    def on_event(self, now: Monotonic, wall: WallMs, event: Event) -> Reaction:
        if isinstance(event, ProposalEnded) and event.error:
            self.errors[:] = [str(event.error)]
        return Reaction((), self._due)

    def on_advance(self, now: Monotonic, wall: WallMs) -> Reaction:
        self._due = Monotonic(now + 0.1)
        command = command_pb2.Command(set_job_paused=command_pb2.SetJobPaused(job_id=JOB, paused=True))
        return Reaction((Propose(self._tokens.next(), command),), self._due)


def controllers(leader: LeaderContext) -> list[Subscription]:
    pauser = Pauser(leader)
    return [Subscription(pauser, [ProposalEnded], lambda: pauser.errors)]


async def create_job(master: Master) -> None:
    spec = types_pb2.CronJobSpec(id=JOB, schedule="0 0 1 1 *", command=["true"])
    with suppress(CoordinatorError):  # The next leader tries again.
        await master.submit(command_pb2.Command(apply_job=command_pb2.ApplyJob(spec=spec)), "", None)


MACHINE = MachinePart(handlers={NEW_VERSION: {"set_job_paused": jobs.set_job_paused}})
CONTROL = ControlPart(controllers)
SERVER = ServerPart(leader_tasks=[create_job])

if __name__ == "__main__":
    older = {name: handler for name, handler in part.PART.handlers[1].items() if name != "set_job_paused"}
    part.PART = replace(part.PART, handlers={**part.PART.handlers, 1: older})
    release = sys.argv.pop(1)
    if release == "first":
        coordinator.__version__ = "0.1.0"
        cluster_version.RELEASE_MIN = (0, 1)
        machine.CLUSTER_VERSION = 1
    elif release == "new":
        machine.CLUSTER_VERSION = NEW_VERSION
        features.FEATURES += (features.Feature("pauser", "__main__:MACHINE", "__main__:CONTROL", "__main__:SERVER"),)
    main()

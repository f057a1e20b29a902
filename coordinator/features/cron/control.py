"""Register cron's controllers with the leader."""

from __future__ import annotations

from collections.abc import Iterator

from coordinator.core.control.feature import ControlPart, LeaderContext, Subscription
from coordinator.core.control.interface import (
    Applied,
    HeartbeatReceived,
    LaunchReported,
    PlanReady,
    ProposalEnded,
    SessionClosed,
    SessionOpened,
)
from coordinator.features.cron.config_jobs import ConfigJobsControl
from coordinator.features.cron.ownership import JobAssignments, OwnershipControl
from coordinator.features.cron.scheduler.controller import CronControl


def _controllers(leader: LeaderContext) -> Iterator[Subscription]:
    state, config, tokens = leader.state, leader.config, leader.tokens
    config_jobs = ConfigJobsControl(state, config.cron.jobs, tokens)
    yield Subscription(config_jobs, (Applied, ProposalEnded), config_jobs.problems)
    ownership = OwnershipControl(state, config.placement, tokens, leader.now, leader.planning)
    yield Subscription(ownership, (Applied, ProposalEnded, PlanReady))
    scheduler = CronControl(state, config, tokens, leader.now, leader.wall)
    yield Subscription(
        scheduler,
        (Applied, ProposalEnded, SessionOpened, SessionClosed, HeartbeatReceived, LaunchReported),
        scheduler.problems,
    )


PART = ControlPart(_controllers, assignment=JobAssignments)

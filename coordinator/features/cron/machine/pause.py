"""Cluster-wide cron settings: retention limits, and pausing all schedules."""

from __future__ import annotations

from dataclasses import replace

from coordinator.api.v1 import command_pb2
from coordinator.common.model import ClusterSettings
from coordinator.common.model.cron import LaunchState
from coordinator.common.model.errors import RefusalReason, Refused
from coordinator.core.machine.draft import Draft
from coordinator.features.cron.machine.deletion import sweep_deleted_job
from coordinator.features.cron.machine.launches import cancel_launch, cancel_unstarted, lose_launch
from coordinator.features.cron.machine.skipped import ALL_PAUSED, skip_until_now
from coordinator.features.cron.machine.tables import JOBS, LAUNCHES, put_job

KEPT_S_MAX = 3660 * 86_400
"""The longest allowed retention of launch history (`launches_kept_s`), in seconds: ten years.

Retention must be finite because it is converted to integer milliseconds.
"""
OPEN = "open in the backup that was restored"
"""The reason recorded on launches that a restore ends."""


def on_settings_changed(draft: Draft, before: ClusterSettings) -> None:
    """Check the retention limits and apply a pause or resume. Times that were due during a pause never launch."""
    settings = draft.settings
    if not 1 <= settings.launches_kept <= 100_000:
        raise Refused(
            RefusalReason.INVALID, f"launches_kept = {settings.launches_kept} is out of range; use 1 to 100000"
        )
    if not 60 <= settings.launches_kept_s <= KEPT_S_MAX:
        found = settings.launches_kept_s
        raise Refused(RefusalReason.INVALID, f"launches_kept_s = {found} is out of range; use 60 to {KEPT_S_MAX}")
    if settings.is_cron_stopped and not before.is_cron_stopped:
        for job_id in sorted(JOBS.of(draft)):
            cancel_unstarted(draft, job_id, ALL_PAUSED)
    if before.is_cron_stopped and not settings.is_cron_stopped:
        for job in sorted(JOBS.of(draft).values(), key=lambda job: job.id):
            if not job.paused:  # A paused job skips these times when it is resumed itself.
                put_job(draft, skip_until_now(draft, job, ALL_PAUSED))


def forget_workers(draft: Draft) -> None:
    """Clear the owner and standbys of every job, when a backup is restored onto new workers."""
    for _, job in sorted(JOBS.of(draft).items()):
        put_job(draft, replace(job, owner="", standbys=()))


def end_open_launches(draft: Draft) -> None:
    """End the launches that are unfinished in a restored backup: CANCELLED if waiting, otherwise LOST."""
    launches = LAUNCHES.of(draft)
    for job_id, at_ms in sorted(key for key, launch in launches.items() if not launch.state.has_ended):
        launch = launches[job_id, at_ms]
        if launch.state is not LaunchState.WAITING:
            lost = command_pb2.LoseLaunch(
                job_id=job_id, scheduled_at_unix_ms=at_ms, attempt=launch.attempt, reason=OPEN
            )
            lose_launch(draft, lost)
        else:
            cancel_launch(draft, command_pb2.CancelLaunch(job_id=job_id, scheduled_at_unix_ms=at_ms, reason=OPEN))
        sweep_deleted_job(draft, job_id)

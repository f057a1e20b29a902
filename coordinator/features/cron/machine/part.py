"""Register cron's tables and command handlers with the state machine."""

from __future__ import annotations

from coordinator.core.machine.feature import MachinePart
from coordinator.features.cron.machine import invariants, jobs, launches, pause, rewind
from coordinator.features.cron.machine.definitions import follow_machines
from coordinator.features.cron.machine.deletion import then_sweep
from coordinator.features.cron.machine.tables import (
    DELETED_JOBS,
    JOBS,
    LAUNCH_COUNTS,
    LAUNCH_TIMES,
    LAUNCHES,
    LOOPS,
    MACHINE_JOBS,
    UNFINISHED,
)

PART = MachinePart(
    handlers={
        1: {
            "apply_job": jobs.apply_job,
            "delete_job": jobs.delete_job,
            "set_job_paused": jobs.set_job_paused,
            "assign_jobs": jobs.assign_jobs,
            "commit_launch": launches.commit_launch,
            "record_no_launch": launches.record_no_launch,
            "start_launch": launches.start_launch,
            "finish_launch": then_sweep(launches.finish_launch),
            "lose_launch": then_sweep(launches.lose_launch),
            "assign_launch": launches.assign_launch,
            "cancel_launch": launches.cancel_launch,
            "decline_launch": then_sweep(launches.decline_launch),
            "reset_watermark": rewind.reset_watermark,
        },
        3: {"define_job": jobs.apply_job},
    },
    tables=(JOBS, MACHINE_JOBS, DELETED_JOBS, LAUNCHES),
    indexes=(LAUNCH_TIMES, LAUNCH_COUNTS, UNFINISHED, LOOPS),
    on_settings_changed=pause.on_settings_changed,
    on_nodes_changed=follow_machines,
    on_restore=pause.end_open_launches,
    forget_workers=pause.forget_workers,
    validate=invariants.validate,
    validate_step=invariants.validate_step,
)

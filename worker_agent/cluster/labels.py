"""The labels by which cron jobs choose this worker."""

from __future__ import annotations

import os
import sys

from coordinator.common.config.settings import WorkerSettings
from coordinator.common.model.cron import HOST_LABEL, ROOT_ALLOWED, ROOT_LABEL, local_hostname


def takes_root_jobs(settings: WorkerSettings) -> bool:
    """Return whether this worker can and may run a job with root's privileges. Without confinement, all have them."""
    return sys.platform != "win32" and os.geteuid() == 0 and (settings.allow_root_jobs or not settings.confine)


def machine_labels(settings: WorkerSettings) -> dict[str, str]:
    """Return the labels that a worker has beside its configured ones. An instance runs no jobs, and has none."""
    labels: dict[str, str] = {}
    if settings.stateless:
        return labels
    if HOST_LABEL not in dict(settings.labels):
        labels[HOST_LABEL] = local_hostname()
    if takes_root_jobs(settings):
        labels[ROOT_LABEL] = ROOT_ALLOWED
    return labels

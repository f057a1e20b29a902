"""Shell completion of job names."""

from coordinator.common.console.completion import ClusterName
from coordinator.features.cron.client import CronClient

JOB = ClusterName("job", lambda session: [view.job.spec.id for view in session.client(CronClient).list().jobs])

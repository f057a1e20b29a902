"""Which roles may list the scheduled backups."""

from coordinator.common.tls.authorization import READERS

ROLES = {"/coordinator.api.v1.BackupService/ListBackups": READERS}

"""Which roles may call the methods of scheduled backups."""

from coordinator.common.tls.authorization import OPERATORS, READERS

_BACKUPS = "/coordinator.v1.BackupService/"

ROLES = {
    _BACKUPS + "ListBackups": READERS,
    _BACKUPS + "ListBackupDestinations": READERS,
    _BACKUPS + "TakeBackup": OPERATORS,
}

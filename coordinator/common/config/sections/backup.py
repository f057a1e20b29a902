"""The [backup] section of cluster.toml."""

from dataclasses import dataclass, field
from typing import Annotated

from coordinator.common.config.diagnostics import Report
from coordinator.common.config.sections.blobs import S3_URL_PATTERN
from coordinator.common.config.toml import KeyPath
from coordinator.common.model.options import DAY_S, PATH, Range, matches

LOCATION = matches(
    rf"|(/|\\\\|[A-Za-z]:[/\\]).*|{S3_URL_PATTERN}",
    "is not a place for backups; use an absolute path, or s3://KEY:SECRET@BUCKET/PREFIX?endpoint=URL&region=NAME",
)
PUBLIC_KEY = matches(
    r"age1[0-9a-z]{58}|ssh-(ed25519|rsa) .+", 'has an invalid key; use "age1...", "ssh-ed25519 ..." or "ssh-rsa ..."'
)


@dataclass(frozen=True, slots=True)
class BackupSettings:
    """Scheduled backups. Only masters that have a `url` take them. They include the CA's key and the configuration.
    `clusterctl config apply` changes `interval_s` and `keep` without a restart."""

    url: Annotated[str, PATH, LOCATION] = field(default="", repr=False)
    """The absolute path of an existing directory, or a bucket in the form of `blobs.url`; empty if this master takes
    no backups."""
    recipients: Annotated[tuple[str, ...], PUBLIC_KEY] = field(default=(), repr=False)
    """The age or SSH public keys to encrypt to. Keep the private keys off the cluster's machines."""
    interval_s: Annotated[float, Range(1, 366 * DAY_S)] = 86_400.0
    """Time between backups. A restore can lose the writes of this period."""
    keep: Annotated[int, Range(1, 10_000)] = 7
    """Backups to keep. Older ones are deleted after each new one, except for the last complete one."""
    warn_if_missing: bool = True
    """Report a problem while the data has one copy and `url` is empty, while the backups are on the data's disk, and
    once the last master with a `url` is gone. Turn it off if you take or copy backups yourself. `clusterctl dev` turns
    it off, because its data is disposable."""

    def check(self, report: Report, path: KeyPath) -> None:
        """Refuse unencrypted backups."""
        if self.url and not self.recipients:
            report.reject((*path, "url"), "needs backup.recipients, because a backup holds the cluster's keys")

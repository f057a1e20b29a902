"""The directory or bucket that holds scheduled backups, as NAME-ID-TIME.backup. All methods block.

The names are the only record of the backups, so a new leader or an empty machine needs nothing else. The cluster's id
keeps two clusters with one name, such as a trial restore and its original, from deleting each other's backups.
"""

from __future__ import annotations

import re
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path

from coordinator.api.v1.backup_pb2 import ScheduledBackup
from coordinator.common.model.errors import CoordinatorError
from coordinator.features.blobs.bucket import describe_failure, open_bucket

TIMEOUT_S = 120.0
"""For one request, which carries one part."""
PART_BYTES = 16 << 20
PARTS_MAX = 10_000
"""S3's limit for one upload. A file of over 168 GB needs larger parts."""
PARTIAL_SUFFIX = ".partial"
"""Comes before the extension of a backup that lacks corrupt or unavailable data."""
_TIME_FORMAT = "%Y%m%dT%H%M%SZ"
_NAME = re.compile(r"(?P<cluster>[^.].*)-(?P<time>\d{8}T\d{6}Z)(?P<partial>\.partial)?\.backup")


def new_backup(cluster: str, now_ms: int) -> ScheduledBackup:
    """Name a backup that starts now."""
    name = f"{cluster}-{datetime.fromtimestamp(now_ms // 1_000, UTC):{_TIME_FORMAT}}.backup"
    return ScheduledBackup(name=name, cluster=cluster, taken_unix_ms=now_ms)


def is_postdated(backup: ScheduledBackup) -> bool:
    """Return whether a backup's time is in the future. A clock was wrong, so it must not count as the newest."""
    return backup.taken_unix_ms > 1_000 * time.time()


def oldest_first(backups: Iterable[ScheduledBackup]) -> list[ScheduledBackup]:
    """Sort backups by age. Those dated in the future count as the oldest."""
    return sorted(backups, key=lambda backup: (not is_postdated(backup), backup.taken_unix_ms))


def expired_backups(backups: Sequence[ScheduledBackup], keep: int) -> list[ScheduledBackup]:
    """Return the backups to delete, given all of one cluster, oldest first. The newest complete one always stays."""
    newest_complete = next((each for each in reversed(backups) if not each.is_partial), None)
    return [each for each in backups[:-keep] if each is not newest_complete]


class Location:
    """The place that `backup.url` names. Methods raise CoordinatorError, whose message has no secret."""

    def __init__(self, url: str) -> None:
        self._url = url
        self.directory = None if url.startswith("s3://") else Path(url)
        if self.directory is None:
            self._bucket = open_bucket(url, "backup.url", TIMEOUT_S, retries_max=2)

    def backups(self, cluster_name: str = "") -> list[ScheduledBackup]:
        """Return the backups for a cluster name, or all: first those dated in the future, then oldest first."""
        with self._reporting("list"):
            if self.directory:
                names = [path.name for path in self.directory.iterdir()] if self.directory.exists() else []
            else:
                names = [each["path"] for each in self._bucket.list_with_delimiter()["objects"]]
            found = []
            for match in filter(None, map(_NAME.fullmatch, names)):
                taken = datetime.strptime(match["time"], _TIME_FORMAT).replace(tzinfo=UTC)
                if cluster_name in ("", match["cluster"].rpartition("-")[0]):
                    backup = ScheduledBackup(
                        name=match.string,
                        cluster=match["cluster"],
                        taken_unix_ms=1_000 * int(taken.timestamp()),
                        is_partial=bool(match["partial"]),
                    )
                    found.append(backup)
        return oldest_first(found)

    def require_present(self) -> None:
        """Refuse a directory that does not exist. Creating it would hide that its disk is not mounted."""
        with self._reporting("reach"):
            if self.directory and not self.directory.is_dir():
                raise FileNotFoundError(f"{self.directory} does not exist; mount its disk, or create it there")

    def shares_disk_with(self, other: Path) -> bool:
        """Return whether it is a directory on the same file system as `other`."""
        with self._reporting("reach"):
            return self.directory is not None and self.directory.stat().st_dev == other.stat().st_dev

    def upload(self, path: Path) -> None:
        """Copy a file into the bucket, where it appears once it is complete."""
        with self._reporting("upload"):
            part_bytes = max(PART_BYTES, path.stat().st_size // PARTS_MAX + 1)
            self._bucket.put(path.name, path, chunk_size=part_bytes, max_concurrency=2)

    def fetch(self, name: str, scratch: Path) -> Path:
        """Return the file of a backup. One in a bucket is downloaded into the directory `scratch`."""
        if self.directory:
            return self.directory / name
        with self._reporting("download"), (scratch / name).open("wb") as file:
            for start in range(0, self._bucket.head(name)["size"], PART_BYTES):
                file.write(self._bucket.get_range(name, start=start, length=PART_BYTES))
        return scratch / name

    def delete(self, name: str) -> None:
        """Delete a backup."""
        with self._reporting("delete"):
            if self.directory:
                (self.directory / name).unlink(missing_ok=True)
            else:
                self._bucket.delete(name)

    @contextmanager
    def _reporting(self, action: str) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            problem = str(error) if self.directory else describe_failure(error, self._url)
            raise CoordinatorError(f"cannot {action} backups: {problem}") from None

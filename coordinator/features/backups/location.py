"""The directory or bucket that holds scheduled backups, as NAME-ID-TIME.backup. All methods block.

The names are the only record of the backups, so a new leader or an empty machine needs nothing else. The cluster's id
keeps two clusters with one name, such as a trial restore and its original, from deleting each other's backups.
"""

from __future__ import annotations

import re
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path

from coordinator.api.v1.backup_pb2 import ScheduledBackup
from coordinator.common.model.errors import CoordinatorError
from coordinator.features.blobs.bucket import describe_failure, open_bucket

TIMEOUT_S = 120.0
"""For one request, which carries at most PART_BYTES."""
PART_BYTES = 16 << 20
_TIME_FORMAT = "%Y%m%dT%H%M%SZ"
_NAME = re.compile(r"(?P<cluster>[^.].*)-(?P<time>\d{8}T\d{6}Z)\.backup")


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
                    found.append(new_backup(match["cluster"], 1_000 * int(taken.timestamp())))
        return oldest_first(found)

    def upload(self, path: Path) -> None:
        """Copy a file into the bucket, where it appears once it is complete."""
        with self._reporting("upload"):
            self._bucket.put(path.name, path, chunk_size=PART_BYTES, max_concurrency=2)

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

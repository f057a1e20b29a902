"""Take a backup from a running cluster, or from the data directory of a stopped master."""

from __future__ import annotations

import errno
import shutil
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import BinaryIO

from coordinator.api import records
from coordinator.api.v1 import snapshot_pb2, state_pb2
from coordinator.cli.backup.encryption import Recipient
from coordinator.cli.backup.file import BackupFile, FullBackupWriter, Report, ignore_progress, write_backup
from coordinator.client import ClusterClient
from coordinator.common.model import HASH_SPACE
from coordinator.common.model.errors import (
    CoordinatorError,
    CorruptData,
    InvalidRequest,
    OutcomeUnknown,
    RefusalReason,
    Refused,
    UpgradeRequired,
)
from coordinator.common.rpc.retry import may_retry
from coordinator.common.runtime.build import build_version
from coordinator.common.runtime.data_format import check_format
from coordinator.common.runtime.lock import FILE_NAME as LOCK_NAME
from coordinator.common.runtime.lock import DirectoryLocked, lock_file
from coordinator.core.machine.backup import decode_backup, encode_backup
from coordinator.core.machine.state import State
from coordinator.core.raft.storage.recovery import recover_state
from coordinator.core.raft.storage.vote import VOTE_NAME

EXPORT_ATTEMPTS = 5
"""Attempts per shard. A failover, move or split can interrupt an export."""
MEMORY_DIRECTORY = Path("/dev/shm")


def back_up_cluster(
    client: ClusterClient,
    path: Path,
    recipients: Sequence[Recipient] = (),
    *,
    masters_only: bool = False,
    files: Mapping[str, bytes] | None = None,
    report: Report = ignore_progress,
) -> BackupFile:
    """Back up a running cluster. The backup contains every write acknowledged before this call, and `files`.

    An unavailable shard is recorded as a gap, which makes the backup partial.

    Raises:
        CoordinatorError: The masters or all shards are unavailable. An existing file at `path` is unchanged.
    """
    masters = b"".join(part.data for part in client.backup())
    if masters_only:
        return write_backup(path, lambda file: file.write(masters), recipients)
    decoded = decode_backup(masters, str(path))
    if files:
        decoded.header.files.update(files)
        masters = encode_backup(decoded.header, decoded.state)

    def write(file: BinaryIO) -> None:
        try:
            _export_shards(client, FullBackupWriter(file, masters), decoded.state, report)
        except CoordinatorError as error:
            raise CoordinatorError(f"{path} was not written: {error}") from None

    return write_backup(path, write, recipients, report)


def _export_shards(client: ClusterClient, writer: FullBackupWriter, state: State, report: Report) -> None:
    """Walk the hash space, which unlike a list of shards tolerates concurrent splits and merges."""
    # Shards that have never served hold no data, and may have no worker to ask.
    empty = {each.lo: each.hi for each in state.shards.values() if not each.is_initialized and not each.restoring_from}
    has_exported = False
    failure = ""
    while writer.next_hash < HASH_SPACE:
        lo = writer.next_hash
        if lo in empty:
            writer.add_section([state_pb2.ExportUsersResponse(through_hash=empty[lo] - 1)])
            continue
        # The first failure has left time for a failover. Waiting for each shard of a dead worker would take minutes.
        if failure:
            shard = _shard_at(client, lo)
            if not _has_running_primary(client, shard):
                _add_gap(writer, shard)
                continue
        try:
            _export_shard(client, writer, report)
            has_exported = True
        except CoordinatorError as error:
            if not may_retry(error):  # Not an outage, but for example a missing permission or a full disk.
                raise
            shard = _shard_at(client, lo)
            failure = f"cannot export shard {shard.id} ({error})"
            _add_gap(writer, shard)
    if failure and not has_exported:
        raise CoordinatorError(f"{failure}, nor any other; see `clusterctl status`, or use --masters-only")


def _export_shard(client: ClusterClient, writer: FullBackupWriter, report: Report) -> None:
    lo = writer.next_hash

    def batches() -> Iterator[state_pb2.ExportUsersResponse]:
        for batch in client.internal.export_shard(lo):
            yield batch
            report(f"backing up user state: {lo / HASH_SPACE:.0%}, {writer.size_bytes / (1 << 20):.1f} MiB")

    for _ in range(EXPORT_ATTEMPTS - 1):
        with suppress(OutcomeUnknown):
            writer.add_section(batches())
            return
    writer.add_section(batches())


def _shard_at(client: ClusterClient, key_hash: int) -> records.Shard:
    return next(each for each in client.shards.list().shards if each.lo <= key_hash < (each.hi or HASH_SPACE))


def _has_running_primary(client: ClusterClient, shard: records.Shard) -> bool:
    return any(view.connected for view in client.nodes.list().nodes if view.node.id == shard.primary)


def _add_gap(writer: FullBackupWriter, shard: records.Shard) -> None:
    through_hash = (shard.hi or HASH_SPACE) - 1
    missing = state_pb2.MissingShard(id=shard.id, from_hash=writer.next_hash, through_hash=through_hash)
    gap = state_pb2.ExportGap(shard=missing)
    writer.add_section([state_pb2.ExportUsersResponse(gaps=[gap], through_hash=through_hash)])


def back_up_directory(directory: Path, path: Path, recipients: Sequence[Recipient] = ()) -> BackupFile:
    """Take a masters-only backup from a stopped master without changing its directory. Raises CoordinatorError."""
    directory = directory.absolute()
    if not (directory / VOTE_NAME).exists():
        raise InvalidRequest(f"{directory} is not a master's data directory (no {VOTE_NAME}); use one such as data/m1")
    parent = path.parent
    if recipients:  # The working copy is not encrypted, so keep it in memory, or else on the disk that it comes from.
        parent = MEMORY_DIRECTORY if MEMORY_DIRECTORY.is_dir() else directory.parent
    try:
        check_format(directory)
        with tempfile.TemporaryDirectory(prefix=f".{path.name}.", dir=parent) as scratch:
            _copy_stopped(directory, copy := Path(scratch) / directory.name)
            try:
                found = recover_state(copy)
            except UpgradeRequired:
                raise UpgradeRequired(f"{directory} was written by another version; use its clusterctl") from None
            except CorruptData as error:
                problem = error.problem.replace(str(copy), str(directory))
                raise CorruptData(f"{problem}; use another master's disk or an earlier backup") from None
    except DirectoryLocked:
        raise Refused(
            RefusalReason.PRECONDITION,
            f"a master is running in {directory}; stop it first, or omit --from if the cluster has a quorum",
        ) from None
    except (OSError, shutil.Error) as error:
        raise CoordinatorError(f"{directory} cannot be copied to {parent}: {error}") from None
    if not found.state.cluster_id:
        raise Refused(RefusalReason.PRECONDITION, f"{directory} has no state: its cluster was never initialized")
    header = snapshot_pb2.BackupHeader(
        cluster_name=found.cluster_name,
        term=found.term,
        taken_unix_ms=found.state.time_ms,
        master_id=found.master_id,
        software_version=build_version(),
    )
    return write_backup(path, lambda file: file.write(encode_backup(header, found.state)), recipients)


def _copy_stopped(directory: Path, copy: Path) -> None:
    """Copy a master's files, without subdirectories. Raises DirectoryLocked if the master is running."""
    with ExitStack() as held:
        try:
            # Not DirectoryLock, which creates the file. The master could not open one that root has created.
            lock_file(held.enter_context((directory / LOCK_NAME).open("r+b")))
        except BlockingIOError:
            raise DirectoryLocked(f"{directory} is in use") from None
        except FileNotFoundError:
            pass  # No master has run here.
        except OSError as error:
            # A failing disk is often mounted read-only, and then no master can be writing to it.
            if error.errno != errno.EROFS:
                raise
        shutil.copytree(directory, copy, ignore=lambda at, names: [name for name in names if Path(at, name).is_dir()])

"""clusterctl backup and restore: the masters' state as a file, and a new cluster from such a file.

A backup is written to a temporary file beside its place, synced, read back, checked whole, and only then renamed: after
any crash the file is the old one or a sound new one. A restore works without any master: it writes the data directories
that new masters start from. It never writes into a directory that has anything in it, and all directories are looked at
before the first one is written.
"""

from __future__ import annotations

import datetime
import errno
import os
import secrets
import shutil
import tempfile
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from pathlib import Path

import click

from coordinator import __version__
from coordinator.api.v1 import snapshot_pb2
from coordinator.cli.formatting import local_time, size
from coordinator.cli.session import Command, Session, pass_session
from coordinator.cli.structure import Plain, to_plain
from coordinator.cli.table import facts, paragraph
from coordinator.client import ClusterClient
from coordinator.config.loader import load, master_settings
from coordinator.cron.machine.tables import JOBS
from coordinator.machine.backup import (
    NONCE_DIGITS,
    Backup,
    check_restored_id,
    decode_backup,
    encode_backup,
    restored_id,
    restored_state,
    restored_term,
)
from coordinator.model.errors import (
    ConfigError,
    CoordinatorError,
    Damaged,
    IndefiniteError,
    InvalidRequest,
    RefusalReason,
    Refused,
)

FILE = click.Path(dir_okay=False, path_type=Path)


def read_backup(path: Path) -> Backup:
    """A backup from its file. Raises Damaged, InvalidRequest when there is none."""
    try:
        return decode_backup(path.read_bytes(), str(path))
    except OSError as error:
        raise InvalidRequest(f"{path} cannot be read: {error.strerror or error}") from None


def contents(backup: Backup, path: Path) -> list[tuple[str, str]]:
    """What a backup is of, for people."""
    header, state = backup.header, backup.state
    return [
        ("cluster", f"{header.cluster_name} ({header.cluster_id})"),
        ("index", f"{header.index} (term {header.term})"),
        ("taken", f"{local_time(header.taken_unix_ms)} by {header.master_id}, version {header.software_version}"),
        ("holds", f"{len(state.nodes)} workers, {len(state.shards)} shards, {len(JOBS.of(state))} cron jobs"),
        ("file", f"{path}, {size(path.stat().st_size)}, sound"),
    ]


def take_backup(client: ClusterClient, path: Path) -> Backup:
    """Has a master make a backup, into a file. Raises CoordinatorError; then the file is what it was."""
    announced: list[tuple[int, str]] = []

    def parts() -> Iterator[bytes]:
        for part in client.backup():
            announced.append((part.index, part.cluster_id))
            yield part.data

    def check(backup: Backup) -> None:
        if announced[:1] != [(backup.header.index, backup.header.cluster_id)]:
            raise Damaged(f"{path}: not what the master announced; take the backup again")

    try:
        return _write_backup(parts(), check, path)
    except IndefiniteError as error:
        # A backup changes nothing in the cluster, so there is nothing that may or may not have been done.
        raise CoordinatorError(f"{path} was not written: {error}") from None


def make_backup(directory: Path, path: Path) -> Backup:
    """Makes a backup of what a stopped master has on disk, which stays as it is. Raises as `take_backup`."""
    from coordinator.raft.storage.files import ADVICE
    from coordinator.raft.storage.recovery import recover_state
    from coordinator.raft.storage.vote import VOTE_NAME
    from coordinator.runtime.lock import DirectoryLocked

    directory = directory.absolute()
    if not (directory / VOTE_NAME).exists():
        raise InvalidRequest(f"{directory} is no data directory of a master (no {VOTE_NAME}); name one as data/m1")
    try:
        with tempfile.TemporaryDirectory(prefix=f".{path.name}.", dir=path.parent) as scratch:
            _copy_stopped(directory, copy := Path(scratch) / directory.name)
            try:
                found = recover_state(copy)
            except Damaged as error:
                what = str(error).removesuffix(f"; {ADVICE}").replace(str(copy), str(directory))
                raise Damaged(f"{what}; take another master's disk, or an earlier backup") from None
    except DirectoryLocked:
        raise Refused(
            RefusalReason.PRECONDITION,
            f"the master of {directory} runs; stop it first, or take the backup without --from while a majority runs",
        ) from None
    except (OSError, shutil.Error) as error:
        raise CoordinatorError(f"{directory} cannot be copied to {path.parent}: {error}") from None
    if not found.state.cluster_id:
        raise Refused(RefusalReason.PRECONDITION, f"{directory} has no state; its cluster was never founded")
    header = snapshot_pb2.BackupHeader(
        cluster_name=found.cluster_name,
        term=found.term,
        taken_unix_ms=found.state.time_ms,
        master_id=found.master_id,
        software_version=__version__,
    )
    return _write_backup([encode_backup(header, found.state)], lambda backup: None, path)


def _copy_stopped(directory: Path, copy: Path) -> None:
    """Copies what a master has on disk: files only. Raises DirectoryLocked while it runs."""
    from coordinator.runtime.lock import DirectoryLock

    with ExitStack() as held:
        try:
            held.enter_context(DirectoryLock(directory))
        except OSError as error:
            # A disk with errors is often mounted so, and then no master writes there.
            if error.errno != errno.EROFS:
                raise
        shutil.copytree(directory, copy, ignore=lambda at, names: [name for name in names if Path(at, name).is_dir()])


def _write_backup(parts: Iterable[bytes], check: Callable[[Backup], None], path: Path) -> Backup:
    from coordinator.runtime.files import sync_directory

    temporary = path.with_name(f".{path.name}.{os.getpid()}.tmp")
    try:
        with os.fdopen(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as file:
            file.writelines(parts)
            file.flush()
            os.fsync(file.fileno())
        backup = read_backup(temporary)
        check(backup)
        temporary.replace(path)
        sync_directory(path.parent)
    except OSError as error:
        raise CoordinatorError(f"{path} cannot be written: {error.strerror or error}") from None
    finally:
        temporary.unlink(missing_ok=True)
    return backup


@click.command(cls=Command)
@click.argument("file", type=FILE)
@click.option("--verify", is_flag=True, help="Take none: check FILE whole, and say what it holds. Asks no cluster.")
@click.option(
    "--from",
    "directory",
    type=click.Path(file_okay=False, path_type=Path),
    metavar="DIRECTORY",
    help="Take it from the data directory of a stopped master. Asks no cluster.",
)
@pass_session
def backup(session: Session, file: Path, verify: bool, directory: Path | None) -> None:
    """Write the state of the masters to FILE: workers, shards, moves, cron jobs, settings, story.

    The cluster goes on meanwhile; the backup shows everything that was acknowledged before it began. It is
    checked whole before it takes the name FILE, and replaces an older FILE only then. Any one master will do,
    as long as a majority runs. What users keep in the shards is on the workers, not in here.

    Where a majority of the masters' disks is lost, the cluster cannot go on, and what is left is on the others. Take a
    backup --from each of those, and restore the one with the highest term, then the highest index.

    \b
    Examples:
      clusterctl backup state-$(date +%F).backup
      clusterctl backup state.backup --from data/m2
      clusterctl backup --verify state-2025-11-23.backup
    """
    if verify and directory is not None:
        raise click.UsageError("--verify takes no backup, so it has no use for --from")
    if directory is not None:
        made = make_backup(directory, file)
    else:
        made = read_backup(file) if verify else take_backup(session.client(), file)
    plain = to_plain(made.header) | {"file": str(file), "bytes": file.stat().st_size}
    session.show(plain, lambda: facts(contents(made, file)))


@click.command(cls=Command)
@click.argument("file", type=FILE)
@click.option("--config", "config_path", type=click.Path(path_type=Path), help="Configuration of the new cluster.")
@click.option("--id", "master_ids", multiple=True, metavar="ID", help="Make this master's directory; may be repeated.")
@click.option("--all", "is_all", is_flag=True, help="Make the directories of all masters of the configuration.")
@click.option("--cluster-id", default="", metavar="ID", help="The id that restoring the first master printed.")
@click.option("--into", type=click.Path(path_type=Path), help="Instead of the configuration's data_directory.")
@click.option(
    "--pause-cron", is_flag=True, help="Begin with all jobs paused, and no launch open; the same for each master."
)
@pass_session
def restore(
    session: Session,
    file: Path,
    config_path: Path | None,
    master_ids: tuple[str, ...],
    is_all: bool,
    cluster_id: str,
    into: Path | None,
    pause_cron: bool,
) -> None:
    """Make a new cluster from a backup: writes the data directories that its masters start from.

    Stop the old masters first. Every master of the configuration needs its directory, all from the same FILE and
    with the same new cluster id. Make all of them at once (--all, with --into DIR to copy them to their machines
    afterwards), or one on each machine: the first prints the new id, the others are given it with --cluster-id.
    A directory that has anything in it is never written to.

    The cluster is a new one: masters and workers that belong to the old one are refused. Start each worker once
    with `worker-agent --accept-cluster ID`. Workers, shards and cron jobs are as they were when the backup
    was taken; launches after it are unknown, so catch-up may launch them again, and those that were open in it
    are tried again as their retry policy says. With --pause-cron nothing runs before `cron resume --all`: look first.

    Users' state is not in the backup but on the workers, and is looked for where it was then. So first start the
    workers that ran to the end, and wait until `clusterctl status` is good. One that was away at the end comes
    only then: its copies are older, would count as good if it came first, and nothing would say so.

    What was cut, joined or moved since the backup is not found. Its shards show as lost, and the workers keep the
    files that they were not asked for in shards/before-ID: copy those of a shard to the worker that `status` names.
    So restore the newest backup, and make one often.

    \b
    Examples:
      clusterctl restore state.backup --config cluster.toml --all
      clusterctl restore state.backup --config cluster.toml --id m1
      clusterctl restore state.backup --config cluster.toml --id m2 --cluster-id ID
    """
    from coordinator.raft.storage.restore import require_empty, restore_data_directory

    path = config_path or session.found_config(offline=True)
    if path is None:
        raise ConfigError(["a restore needs the new cluster's configuration; name it with --config FILE"])
    config = load(path)
    if bool(master_ids) == is_all:
        raise click.UsageError("name the masters with --id ID, or use --all")
    masters = [master.id for master in config.masters]
    chosen = masters if is_all else list(dict.fromkeys(master_ids))
    made = read_backup(file)
    if cluster_id:
        check_restored_id(made, cluster_id, pause_cron=pause_cron)
    new_id = cluster_id or restored_id(made, secrets.token_hex(NONCE_DIGITS // 2), pause_cron=pause_cron)
    directories = {
        master_settings(config, master_id).id: Path(into or config.data_directory) / master_id for master_id in chosen
    }
    state = restored_state(made, new_id, pause_cron=pause_cron)
    try:
        for directory in directories.values():
            require_empty(directory)
        for master_id, directory in directories.items():
            restore_data_directory(directory, f"{config.name}/{master_id}", masters, state, restored_term(made))
    except OSError as error:
        raise CoordinatorError(f"{error.filename or directory} cannot be written: {error.strerror or error}") from None
    left = [master_id for master_id in masters if master_id not in directories]
    plain: dict[str, Plain] = {
        "cluster_id": new_id,
        "index": made.header.index,
        "directories": {master_id: str(directory) for master_id, directory in directories.items()},
        "masters_left": list(left),
    }
    session.show(plain, lambda: _told(made, file, path, new_id, directories, left, pause_cron=pause_cron))


def _told(
    backup: Backup,
    file: Path,
    config: Path,
    cluster_id: str,
    directories: dict[str, Path],
    left: list[str],
    *,
    pause_cron: bool,
) -> str:
    """What was restored, and what to do next."""
    taken = datetime.datetime.fromtimestamp(backup.header.taken_unix_ms / 1_000, datetime.UTC)
    lines = [
        facts(
            [
                ("new cluster id", cluster_id),
                ("state of", f"{backup.header.cluster_name}, index {backup.header.index}, {taken:%F %T} UTC"),
                *((master_id, str(directory)) for master_id, directory in directories.items()),
            ]
        )
    ]
    if left:
        each = " ".join(f"--id {master_id}" for master_id in left)
        same = f"--cluster-id {cluster_id}{' --pause-cron' if pause_cron else ''}"
        lines.append(paragraph("the same file for the other masters, on their machines:", "next: "))
        lines.append(f"  clusterctl restore {file} --config {config} {each} {same}")
    lines.append(paragraph("start all masters, then each worker once with", "then: " if left else "next: "))
    lines.append(f"  worker-agent --accept-cluster {cluster_id} --config {config} --id ID")
    return "\n".join(lines)

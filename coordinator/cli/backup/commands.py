"""The `clusterctl backup` commands."""

from __future__ import annotations

from pathlib import Path

import click

from coordinator.cli.backup.create import back_up_cluster, back_up_directory
from coordinator.cli.backup.encryption import parse_recipient
from coordinator.cli.backup.file import BackupFile, read_backup
from coordinator.cli.backup.gaps import describe_gaps, summarize_gaps
from coordinator.cli.backup.options import FILE, identity_option
from coordinator.client import ClusterClient
from coordinator.common.console.formatting import local_time, size
from coordinator.common.console.output import join_lines
from coordinator.common.console.progress import Progress
from coordinator.common.console.session import Group, Session, pass_session
from coordinator.common.console.structure import Plain, to_plain
from coordinator.common.console.table import facts
from coordinator.common.model.errors import CoordinatorError
from coordinator.features.backups.client import BackupsClient
from coordinator.features.backups.location import Location
from coordinator.features.cron.machine.tables import JOBS


def describe_backup(file: BackupFile) -> list[tuple[str, str]]:
    """Return the facts about a backup."""
    header, state = file.masters.header, file.masters.state
    return [
        ("backup id", file.id),
        ("cluster", f"{header.cluster_name} ({header.cluster_id})"),
        ("index", f"{header.index} (term {header.term})"),
        ("taken", f"{local_time(header.taken_unix_ms)} by {header.master_id}, version {header.software_version}"),
        ("contents", f"{len(state.nodes)} workers, {len(state.shards)} shards, {len(JOBS.of(state))} cron jobs"),
        ("user state", f"{file.users} users, {file.keys} keys" if file.sections else "not included"),
        *([("missing", summarize_gaps(file.gaps))] if file.gaps else []),
        *([("files", ", ".join(sorted(header.files)))] if header.files else []),
        ("encryption", "age" if file.identities else "none; the file is unencrypted (see `backup create --recipient`)"),
        ("file", f"{file.path}, {size(file.path.stat().st_size)}, intact"),
    ]


@click.group(cls=Group)
def backup() -> None:
    """Create, list or verify backups. See also `clusterctl restore`.

    \b
    Examples:
      clusterctl backup create state.backup --recipient "$(cat key.pub)"
      clusterctl backup verify state.backup --identity key
    """


@backup.command()
@click.argument("file", type=FILE)
@click.option(
    "--recipient", "keys", multiple=True, metavar="KEY", help="Encrypt to this age or SSH public key; repeatable."
)
@click.option("--masters-only", is_flag=True, help="Leave out the user state.")
@click.option(
    "--from",
    "directory",
    type=click.Path(file_okay=False, path_type=Path),
    metavar="DIRECTORY",
    help="Take a masters-only backup from a stopped master's data directory. Works offline.",
)
@pass_session
def create(session: Session, file: Path, keys: tuple[str, ...], masters_only: bool, directory: Path | None) -> None:
    """Back up the masters' state and all user state to FILE.

    The cluster stays online. The backup contains every write acknowledged before it started, and each user's keys are
    from one point in time. An existing FILE is replaced only after the new backup has been verified. It includes all
    blobs, also those in a bucket. If a shard is unavailable or some data is corrupt, the rest is saved with ".partial"
    in its name, and the command fails.

    A backup holds users' data and secrets. With --recipient it is encrypted with age, and the private key of any one
    recipient can restore it.

    If a majority of the masters' disks is lost, take a backup --from each remaining disk. Restore the one with the
    highest term, then the highest index.

    \b
    Examples:
      clusterctl backup create state-$(date +%F).backup --recipient "$(cat key.pub)"
      clusterctl backup create state.backup --from data/m2
    """
    recipients = [parse_recipient(key) for key in keys]
    with Progress() as progress:
        if directory is not None:
            result = back_up_directory(directory, file, recipients)
        else:
            result = back_up_cluster(
                session.client(ClusterClient), file, recipients, masters_only=masters_only, report=progress.update
            )
    _show(session, result)
    if result.gaps:
        raise CoordinatorError(
            f"the backup lacks corrupt or unavailable data, so it was saved as {result.path} instead of {file}; "
            "keep your last complete backup, and see `clusterctl status`"
        )


@backup.command()
@click.argument("file", type=FILE)
@identity_option
@pass_session
def verify(session: Session, file: Path, identity_path: Path | None) -> None:
    """Check every byte of a backup and describe it. Works offline. Who wrote it is checked by a restore.

    \b
    Example:
      clusterctl backup verify state.backup --identity key
    """
    with Progress() as progress:
        result = read_backup(file, progress.update, identity_path)
    _show(session, result)


@backup.command("list", short_help="List the scheduled backups.")
@click.argument("location", default="")
@pass_session
def list_backups(session: Session, location: str) -> None:
    """List the scheduled backups, oldest first. The names are for the --name of `restore` and `users restore`.

    By default the masters list their backup.url, and include a backup that is being taken. With LOCATION, which is
    a directory or a bucket's URL, the command needs no cluster.

    \b
    Examples:
      clusterctl backup list
      clusterctl backup list /mnt/backups/fleet
    """
    if location:
        backups = Location(location).backups()
        advice = "check the location"
    else:
        backups = session.client(BackupsClient).scheduled()
        advice = "set backup.url in a master's cluster.toml; if it is set, `clusterctl status` shows what failed"
    lines = [f"{each.name}  taken {local_time(each.taken_unix_ms)}" for each in backups]
    text = join_lines(*lines) if lines else f"no scheduled backups; {advice}"
    session.show({"backups": [to_plain(each) for each in backups]}, lambda: text)


def _show(session: Session, result: BackupFile) -> None:
    plain: dict[str, Plain] = {
        "backup_id": result.id,
        "file": str(result.path),
        "bytes": result.path.stat().st_size,
        "is_encrypted": bool(result.identities),
        "has_user_state": bool(result.sections),
        "users": result.users,
        "keys": result.keys,
        "missing": [*describe_gaps(result.gaps)],
    }
    plain["files"] = [*sorted(result.masters.header.files)]  # Only their names: they hold keys.
    session.show(to_plain(result.masters.header) | plain, lambda: facts(describe_backup(result)))

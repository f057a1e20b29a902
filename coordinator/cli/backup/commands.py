"""The `clusterctl backup`, `clusterctl restore` and `clusterctl resume` commands."""

from __future__ import annotations

import secrets
import time
from pathlib import Path

import click

from coordinator.cli.backup.create import back_up_cluster, back_up_directory
from coordinator.cli.backup.encryption import parse_recipient
from coordinator.cli.backup.file import BackupFile, read_backup
from coordinator.cli.backup.gaps import describe_gaps, summarize_gaps
from coordinator.cli.backup.load import load_user_state
from coordinator.cli.backup.options import identity_option
from coordinator.cli.backup.recover import recover
from coordinator.client import ClusterClient
from coordinator.common.config.loader import CONFIG_NAME, master_settings
from coordinator.common.console.formatting import local_time, size
from coordinator.common.console.output import join_lines
from coordinator.common.console.progress import Progress
from coordinator.common.console.session import Command, Group, Session, pass_session
from coordinator.common.console.structure import Plain, to_plain
from coordinator.common.console.table import facts, paragraph
from coordinator.common.model.errors import ConfigError, CoordinatorError
from coordinator.common.model.extras import check_extra
from coordinator.common.rpc.locator import StrPath
from coordinator.core.machine.backup import (
    RestoreOptions,
    check_restored_id,
    make_nonce,
    restored_id,
    restored_state,
    restored_term,
)
from coordinator.core.raft.storage.restore import require_empty, restore_data_directory
from coordinator.features.backups.client import BackupsClient
from coordinator.features.backups.location import Location
from coordinator.features.cron.machine.tables import JOBS

FILE = click.Path(dir_okay=False, path_type=Path)
HOLD_NOTE = "The restored cluster is on hold: it runs nothing and sends nothing until you resume it."


def _summary(file: BackupFile) -> list[tuple[str, str]]:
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
        ("file", f"{file.path}, {size(file.path.stat().st_size)}, verified"),
    ]


@click.group(cls=Group)
def backup() -> None:
    """Create, list or verify backups, or recover from a scheduled one.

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
    """Check every byte of a backup and describe it. Works offline.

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
    """List the scheduled backups, oldest first. The names are for the --name of `backup recover` and `users restore`.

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


@backup.command("recover")
@click.argument("location")
@click.argument("directory", type=click.Path(file_okay=False, path_type=Path))
@identity_option
@click.option("--name", default="", metavar="FILE", help="Restore this backup in LOCATION instead of the newest.")
@click.option("--ca", type=FILE, help="Your copy of the cluster's authority.crt. Refuses a forged backup.")
@pass_session
def recover_here(
    session: Session, location: str, directory: Path, identity_path: Path | None, name: str, ca: Path | None
) -> None:
    """Rebuild one machine from a scheduled backup. For other backups or several machines, use `clusterctl restore`.

    LOCATION is the old cluster's backup.url, or one file from there. DIRECTORY must be empty. It receives a stopped
    cluster of one master and one worker, with the newest backup's data, settings, tokens and CA. Later writes are lost.
    It runs nothing and sends nothing until `clusterctl resume`. If the command is interrupted, repeat it.

    \b
    Examples:
      clusterctl backup recover /mnt/backups ~/fleet --identity key --ca authority.crt
      clusterctl backup recover 's3://backups/fleet?region=eu-west-1' ~/fleet --identity key
    """
    check_extra("server", "a cluster")
    try:
        with Progress() as progress:
            source = recover(location, name, identity_path, ca, directory := directory.absolute(), progress.update)
    except OSError as error:
        raise CoordinatorError(f"nothing was restored into {directory}: {error}") from None
    config, taken = directory / CONFIG_NAME, local_time(source.masters.header.taken_unix_ms)
    text = join_lines(
        f"restored {source.users} users from {source.path.name}, taken {taken}",
        *source.warnings,
        *([] if ca else ["Without --ca, nothing shows who wrote this backup."]),
        f"next: clusterctl serve --dir {directory} --host ADDRESS --app MODULE:APP",
        HOLD_NOTE,
        _resume_step(config),
    )
    plain: dict[str, Plain] = {
        "file": source.path.name,
        "users": source.users,
        "config": str(config),
        "missing": [*describe_gaps(source.gaps)],
    }
    session.show(plain, lambda: text)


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
    session.show(to_plain(result.masters.header) | plain, lambda: facts(_summary(result)))


@click.command(cls=Command)
@click.argument("file", type=FILE)
@identity_option
@click.option("--config", "config_path", type=click.Path(path_type=Path), help="Configuration of the new cluster.")
@click.option("--id", "master_ids", multiple=True, metavar="ID", help="Create this master's directory; repeatable.")
@click.option("--all", "is_all", is_flag=True, help="Create the directories of all masters.")
@click.option("--cluster-id", default="", metavar="ID", help="The ID printed when the first master was restored.")
@click.option("--into", type=click.Path(path_type=Path), help="Write here instead of the configured data_directory.")
@click.option("--user-state", is_flag=True, help="Take user state from FILE instead of the old workers' disks.")
@click.option("--load", "is_load", is_flag=True, help="Load user state into the running cluster, or resume loading.")
@pass_session
def restore(
    session: Session,
    file: Path,
    identity_path: Path | None,
    config_path: Path | None,
    master_ids: tuple[str, ...],
    is_all: bool,
    cluster_id: str,
    into: Path | None,
    user_state: bool,
    is_load: bool,
) -> None:
    """Rebuild several machines or lost masters from any backup. For one machine and a scheduled backup, use
    `clusterctl backup recover`.

    Stop the old masters first. This command verifies FILE and writes the new masters' data directories, which must be
    empty. Restore all masters at once with --all, or one per machine with the same FILE, options and --cluster-id.

    By default only the masters are restored, and the workers keep their data, which is newer than the backup. Start
    each old worker once with `worker-agent --accept-cluster ID`.

    With --user-state the cluster starts without workers. Start the masters and any number of workers, then run
    `restore FILE --load`. Shards refuse reads and writes until they are loaded. Writes made after the backup are lost.

    Either way the new cluster is on hold: it runs nothing and sends nothing until `clusterctl resume`.

    \b
    Examples:
      clusterctl restore state.backup --config cluster.toml --all
      clusterctl restore state.backup --config cluster.toml --all --identity key
      clusterctl restore state.backup --config cluster.toml --id m2 --cluster-id ID
      clusterctl restore state.backup --config cluster.toml --all --user-state
      clusterctl restore state.backup --config cluster.toml --load
    """
    session.config_path = config_path or session.config_path
    if is_load:
        if master_ids or is_all or cluster_id or into or user_state:
            raise click.UsageError("--load is a separate step and takes only FILE, --identity and --config")
        _load(session, file, identity_path)
        return
    path, config = session.find_config(offline=True), session.load_config(offline=True)
    if config is None:
        raise ConfigError(["a restore needs the new cluster's configuration; name it with --config FILE"])
    if bool(master_ids) == is_all:
        raise click.UsageError("name the masters with --id ID, or use --all")
    masters = [master.id for master in config.masters]
    directories = {
        master_settings(config, master_id).id: Path(into or config.data_directory) / master_id
        for master_id in master_ids or masters
    }
    with Progress() as progress:
        source = read_backup(file, progress.update, identity_path)
    if user_state:
        source.require_user_state()
    options = RestoreOptions(user_state=user_state)
    cluster_id = cluster_id or restored_id(source.masters, make_nonce(time.time(), secrets.token_bytes()), options)
    check_restored_id(source.masters, cluster_id, options)
    state = restored_state(source.masters, cluster_id, options)
    try:
        for directory in directories.values():
            require_empty(directory)
        for master_id, directory in directories.items():
            restore_data_directory(
                directory, f"{config.name}/{master_id}", masters, state, restored_term(source.masters)
            )
    except OSError as error:
        raise CoordinatorError(f"{error.filename or directory} cannot be written: {error.strerror or error}") from None
    remaining = [master_id for master_id in masters if master_id not in directories]
    written = [(master_id, str(directory)) for master_id, directory in directories.items()]
    plain: dict[str, Plain] = {
        "cluster_id": cluster_id,
        "index": source.masters.header.index,
        "directories": dict(written),
        "masters_left": list(remaining),
    }
    summary = facts([*_summary(source), ("new cluster id", cluster_id), *written])
    session.show(plain, lambda: join_lines(summary, *_next_steps(source, path, cluster_id, remaining, options)))


def _load(session: Session, file: Path, identity_path: Path | None) -> None:
    client = session.client(ClusterClient)
    with Progress() as progress:
        source = read_backup(file, progress.update, identity_path)
        shards, keys = load_user_state(client, source, progress.update)
    lines = [f"loaded {keys} keys into {shards} shards", *source.warnings]
    if client.status().settings.is_on_hold:
        lines += [HOLD_NOTE, _resume_step(session.config_path)]
    session.show({"shards": shards, "keys": keys}, lambda: join_lines(*lines))


@click.command(cls=Command)
@pass_session
def resume(session: Session) -> None:
    """End the hold of a restored cluster, so that it starts to work.

    Until then it runs no task, schedule or cron job, delivers no message or alert, consumes no source, starts or stops
    no instance, and takes no scheduled backup. Stop the original cluster first, or both will do all of this.

    Whatever was paused or suspended in the backup stays so. This command cannot be undone.

    \b
    Example:
      clusterctl resume
    """
    client = session.client(ClusterClient)
    was_on_hold = client.status().settings.is_on_hold
    client.change_settings(ends_hold=True)
    text = "the hold has ended, and the cluster starts to work" if was_on_hold else "the cluster is not on hold"
    session.show({"was_on_hold": was_on_hold}, lambda: text)


def _next_steps(
    source: BackupFile, config: Path | None, cluster_id: str, remaining: list[str], options: RestoreOptions
) -> list[str]:
    config_flag = f" --config {config}" if config else ""
    command = f"  {source.restore_command}{config_flag}"
    lines = []
    if remaining:
        ids = [f"--id {master_id}" for master_id in remaining]
        lines.append("next: restore the other masters from the same file, on their machines:")
        lines.append(" ".join([command, *ids, f"--cluster-id {cluster_id}", *options.flags]))
    step = "then" if remaining else "next"
    if options.user_state:
        lines += [f"{step}: start all masters and workers, then load the user state:", f"{command} --load"]
        note = (
            "writes made after the backup are not restored. A worker that still has its old data joins only with "
            f"--accept-cluster, and moves that data to shards/before-{cluster_id}."
        )
    else:
        lines.append(f"{step}: start all masters, then start each worker once with")
        lines.append(f"  worker-agent --accept-cluster {cluster_id}{config_flag} --id ID")
        note = "user state was not restored; the old workers' disks are needed."
        if source.sections:
            note += " If they are lost, delete the new directories and restore again with --user-state."
    return [*lines, HOLD_NOTE, _resume_step(config), paragraph(note, "note: ")]


def _resume_step(config: StrPath | None) -> str:
    config_flag = f" --config {config}" if config else ""
    return f"then, unless this is a trial: clusterctl{config_flag} resume"

"""The `clusterctl restore` and `clusterctl resume` commands."""

from __future__ import annotations

import secrets
import shlex
import time
from dataclasses import replace
from pathlib import Path

import click

from coordinator.cli.backup.choice import open_chosen
from coordinator.cli.backup.commands import describe_backup
from coordinator.cli.backup.file import BackupFile
from coordinator.cli.backup.gaps import describe_gaps
from coordinator.cli.backup.load import load_user_state
from coordinator.cli.backup.options import FILE, Choice, choice_options
from coordinator.cli.backup.rebuild import build_machine, claiming
from coordinator.client import ClusterClient
from coordinator.common.config.document import CONFIG_NAME
from coordinator.common.config.loader import master_settings
from coordinator.common.console.formatting import local_time
from coordinator.common.console.output import join_lines
from coordinator.common.console.progress import Progress
from coordinator.common.console.session import Command, Group, Session, pass_session
from coordinator.common.console.structure import Plain
from coordinator.common.console.table import facts, paragraph
from coordinator.common.model.errors import ConfigError, CoordinatorError
from coordinator.common.rpc.locator import StrPath
from coordinator.core.machine.backup import (
    RestoreOptions,
    check_restored_id,
    make_nonce,
    restored_id,
    restored_state,
    restored_term,
)
from coordinator.core.raft.storage.restore import check_restorable, restore_data_directory

HOLD_NOTE = "The restored cluster is on hold: it runs nothing and sends nothing until you resume it."

_config_option = click.option("--config", "config_path", type=FILE, help="The cluster's configuration.")
_loss_option = click.option("--accept-data-loss", is_flag=True, help="Proceed although the backup lacks a shard.")


@click.group(cls=Group)
def restore() -> None:
    """Restore a cluster from a backup.

    Use `restore cluster`. Its two steps, `masters` and `shards`, are for machines that you have configured yourself.

    LOCATION is a backup file, or the old cluster's backup.url. Every byte is verified first. The backup must also prove
    that your cluster wrote it, unless it is an unencrypted file that you took by hand.

    The new cluster is on hold: it runs nothing and sends nothing until `clusterctl resume`.
    """


@restore.command("cluster")
@click.argument("location")
@click.argument("directory", type=click.Path(file_okay=False, readable=False, path_type=Path))
@choice_options
@_config_option
@_loss_option
@pass_session
def restore_cluster(
    session: Session,
    *,
    location: str,
    directory: Path,
    choice: Choice,
    config_path: Path | None,
    accept_data_loss: bool,
) -> None:
    """Rebuild the whole cluster on this machine, for `clusterctl serve`. Other machines can then join it.

    LOCATION is a backup file, or the old cluster's backup.url. DIRECTORY must be empty. Writes made after the backup
    are lost. If the command is interrupted, repeat it.

    A scheduled backup has the settings and the CA. For one taken by hand, they come from --config, or else are new.

    \b
    Examples:
      clusterctl restore cluster /mnt/backups ~/fleet --identity key --ca authority.crt
      clusterctl restore cluster s3://backups/fleet ~/fleet --identity key --ca authority.crt
      clusterctl restore cluster ~/state.backup ~/fleet --config old/cluster.toml
    """
    session.config_path = config_path or session.config_path
    fallback = session.load_config() if session.config_path else None
    directory = directory.absolute()
    try:
        with (
            Progress() as progress,
            claiming(directory),
            open_chosen(session, location, choice, report=progress.update, scratch_parent=directory) as source,
        ):
            _require_users(source, accept_data_loss=accept_data_loss)
            build_machine(source, directory, fallback=fallback, report=progress.update)
    except OSError as error:
        raise CoordinatorError(f"nothing was restored into {directory}: {error}") from None
    config = directory / CONFIG_NAME
    taken = local_time(source.masters.header.taken_unix_ms)
    lines = [f"restored {source.users} users from {source.path.name}, taken {taken}", *source.warnings]
    if not source.masters.header.files and not fallback:
        lines.append(
            "note: the CA is new and the settings are the defaults, because --config did not name the old ones"
        )
    lines += [
        f"next: clusterctl serve --dir {directory} --host ADDRESS --app MODULE:APP",
        HOLD_NOTE,
        _resume_step(config),
    ]
    plain: dict[str, Plain] = {"users": source.users, "config": str(config)}
    session.show(plain | _plain_source(source), lambda: join_lines(*lines))


def _require_users(source: BackupFile, *, accept_data_loss: bool) -> None:
    source.require_user_state()
    if not accept_data_loss:
        source.require_shards(otherwise="go on without those users with --accept-data-loss")


def _plain_source(source: BackupFile) -> dict[str, Plain]:
    return {"file": source.path.name, "is_authentic": source.is_authentic, "missing": [*describe_gaps(source.gaps)]}


@restore.command("masters")
@click.argument("location")
@choice_options
@_config_option
@click.option("--id", "master_ids", multiple=True, metavar="ID", help="Create this master's directory; repeatable.")
@click.option("--all", "is_all", is_flag=True, help="Create the directories of all masters.")
@click.option("--cluster-id", default="", metavar="ID", help="The ID printed when the first master was restored.")
@click.option("--into", type=click.Path(path_type=Path), help="Write here instead of the configured data_directory.")
@click.option("--user-state", is_flag=True, help="Take user state from the backup, and not the old workers' disks.")
@_loss_option
@pass_session
def restore_masters(
    session: Session,
    *,
    location: str,
    choice: Choice,
    config_path: Path | None,
    master_ids: tuple[str, ...],
    is_all: bool,
    cluster_id: str,
    into: Path | None,
    user_state: bool,
    accept_data_loss: bool,
) -> None:
    """Write the data directories of a configuration's masters.

    Stop the old masters first. The directories must be empty. Restore all masters at once with --all, or one per
    machine with the same backup, options and --cluster-id.

    By default the workers keep their data, which is newer than the backup. Start each old worker once with
    `worker-agent --accept-cluster ID`. With --user-state, the shards wait for `clusterctl restore shards` instead.

    \b
    Examples:
      clusterctl restore masters state.backup --config cluster.toml --all
      clusterctl restore masters state.backup --config cluster.toml --id m2 --cluster-id ID
      clusterctl restore masters /mnt/backups --identity key --all --user-state
    """
    session.config_path = config_path or session.config_path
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
    with Progress() as progress, open_chosen(session, location, choice, report=progress.update) as source:
        described = describe_backup(source)
    if user_state:
        _require_users(source, accept_data_loss=accept_data_loss)
    options = RestoreOptions(user_state=user_state)
    cluster_id = cluster_id or restored_id(source.masters, make_nonce(time.time(), secrets.token_bytes()), options)
    check_restored_id(source.masters, cluster_id, options)
    state = restored_state(source.masters, cluster_id, options)
    try:
        for directory in directories.values():
            check_restorable(directory)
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
    summary = facts([*described, ("new cluster id", cluster_id), *written])
    steps = _next_steps(
        source,
        arguments=_same_backup(source, location, choice),
        config=path,
        cluster_id=cluster_id,
        remaining=remaining,
        options=options,
        accept_data_loss=accept_data_loss,
    )
    session.show(plain | _plain_source(source), lambda: join_lines(summary, *source.warnings, *steps))


def _same_backup(source: BackupFile, location: str, choice: Choice) -> str:
    """Return the arguments that choose this backup again, even if a newer one appears."""
    if Path(location).exists():
        return shlex.join([str(source.path), *replace(choice, name="").flags])
    return shlex.join(["LOCATION", *replace(choice, name=source.path.name).flags])  # A bucket's URL may have a secret.


@restore.command("shards")
@click.argument("location")
@choice_options
@_config_option
@pass_session
def restore_shards(session: Session, location: str, choice: Choice, config_path: Path | None) -> None:
    """Load the user state into the shards that wait for it.

    After `restore masters --user-state`, start the masters and any number of workers, and run this. Shards refuse reads
    and writes until they are loaded. If the command is interrupted, repeat it.

    \b
    Examples:
      clusterctl restore shards state.backup --config cluster.toml
    """
    session.config_path = config_path or session.config_path
    client = session.client(ClusterClient)
    with Progress() as progress, open_chosen(session, location, choice, report=progress.update) as source:
        shards, keys = load_user_state(client, source, progress.update)
    lines = [f"loaded {keys} keys into {shards} shards", *source.warnings]
    if client.status().settings.is_on_hold:
        lines += [HOLD_NOTE, _resume_step(session.config_path)]
    session.show({"shards": shards, "keys": keys, **_plain_source(source)}, lambda: join_lines(*lines))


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
    source: BackupFile,
    *,
    arguments: str,
    config: Path | None,
    cluster_id: str,
    remaining: list[str],
    options: RestoreOptions,
    accept_data_loss: bool,
) -> list[str]:
    config_flag = f" --config {config}" if config else ""
    lines = []
    if remaining:
        command = f"  clusterctl restore masters {arguments}{config_flag}"
        if accept_data_loss:
            command += " --accept-data-loss"
        ids = [f"--id {master_id}" for master_id in remaining]
        lines.append("next: restore the other masters from the same file, on their machines:")
        lines.append(" ".join([command, *ids, f"--cluster-id {cluster_id}", *options.flags]))
    step = "then" if remaining else "next"
    if options.user_state:
        lines += [
            f"{step}: start all masters and workers, then load the user state:",
            f"  clusterctl restore shards {arguments}{config_flag}",
        ]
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

"""clusterctl config: validate a configuration file, and apply its policy to a running cluster."""

from __future__ import annotations

import os
import tomllib
from dataclasses import replace
from pathlib import Path

import click

from coordinator.api.v1.backup_pb2 import BackupDestination
from coordinator.client import ClusterClient
from coordinator.common.config.document import MissingConfigFile, read_config_text
from coordinator.common.config.gateway import describe_tls_choice, lacks_tls_choice
from coordinator.common.config.loader import find_daemon_config, load
from coordinator.common.config.sections.scaling import ShardScalingSettings, describe_unknown_pool
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.console.output import join_lines
from coordinator.common.console.session import Group, Session, pass_session
from coordinator.common.console.structure import Plain
from coordinator.common.console.table import paragraph
from coordinator.common.model.errors import ConfigError
from coordinator.features.backups.client import BackupsClient
from coordinator.features.policy.client import ClusterPolicy, PolicyClient
from coordinator.features.policy.difference import TableChange, compare, tables_of
from coordinator.features.policy.model import BackupSchedule, Policy, parse_policy
from coordinator.local.app import inspect_app
from coordinator.local.errors import LocalError


def summary(path: str, config: ClusterConfig) -> str:
    """Summarize a valid configuration in one line."""
    masters = ", ".join(f"{master.id} at {master.grpc_address}" for master in config.masters)
    placement = config.placement
    replicas = f"up to {placement.replicas_max}" if placement.follows_workers else placement.replicas
    return (
        f"{path}: valid; cluster {config.name!r}, masters {masters or 'none'}, "
        f"{placement.shards} shards with {replicas} replicas, "
        f"{len(config.cron.jobs)} cron jobs, {config.discovery.backend} discovery"
    )


@click.group(cls=Group)
def config() -> None:
    """Check a configuration, and change scaling or the backups' schedule without a restart."""


@config.command("check")
@click.argument("file", type=click.Path(path_type=Path), required=False)
@pass_session
def check(session: Session, file: Path | None) -> int:
    """Check a cluster.toml for unknown keys, invalid values and conflicting options.

    Applies CLUSTER__SECTION__KEY environment overrides and reports every error with its line or variable. Does not
    contact the cluster. Without FILE, checks what a daemon started here would use, which may be variables alone.
    If a pool is autoscaled, imports the app to see that it has that pool.

    \b
    Example:
      clusterctl config check cluster.toml
    """
    file = find_daemon_config(file or (Path(session.config_path) if session.config_path else None))
    source = str(file or "environment")
    try:
        found, problems = load(file), []
    except MissingConfigFile as error:
        found, problems = None, [error.problem]  # This command takes the file as an argument, and not with --config.
    except ConfigError as error:
        found, problems = None, error.problems
    except OSError as error:
        found, problems = None, [f"{file}: {error.strerror or error}"]
    if found is not None:
        problems = [f"{source}: {error}" for error in (*_check_gateways(session, found), *_check_pools(session, found))]

    def text() -> str:
        if found is not None and not problems:
            return paragraph(summary(source, found))
        return join_lines(*(f"error: {problem}" for problem in problems))

    session.show({"file": source, "valid": not problems, "problems": list(problems)}, text)
    return 1 if problems else 0


def _check_gateways(session: Session, found: ClusterConfig) -> list[str]:
    """Return an error if a worker would not start for lack of `gateway_tls`."""
    undecided = [each for each in found.workers or [found.worker] if lacks_tls_choice(each, found.masters)]
    for worker in undecided:
        if worker.app:
            return [describe_tls_choice(worker.id)]
    if undecided:  # The app may come from the command line.
        session.say(f"if a worker is given an app: {describe_tls_choice('')}")
    return []


def _check_pools(session: Session, found: ClusterConfig) -> list[str]:
    """Return an error for each scaling table whose pool the app lacks, as far as the app can be imported here."""
    app = found.provisioner.app or found.worker.app
    # With a provisioner of its own, a pool may run other code. So may a worker that has another app.
    pools = {each.name for each in found.scaling.pools} - {each.pool for each in found.provisioners}
    if pools and not app:
        session.say("the names of the autoscaled pools were not checked, because worker.app is not set")
    if not app or not pools or any(worker.app not in ("", app) for worker in found.workers):
        return []
    try:
        known = inspect_app(app).pools
    except LocalError as error:
        session.say(f"the names of the autoscaled pools were not checked: {error}")
        return []
    return [describe_unknown_pool(pool, app, known) for pool in sorted(pools) if pool not in known]


@config.command("show")
@pass_session
def show(session: Session) -> None:
    """Print the scaling tables and the backups' schedule that are in effect, as a file for `config apply`.

    \b
    Example:
      clusterctl config show
    """
    current = session.client(PolicyClient).get()
    destinations = session.client(BackupsClient).destinations()
    effective = _in_effect(current, destinations)
    applied = list(tables_of(current.applied))
    from_files = tables_of(effective.without(current.applied))
    backup_masters = [each.master_id for each in destinations]
    text = join_lines(
        f"# Applied: {', '.join(applied) or 'nothing'}",
        f"# From the masters' files: {', '.join(from_files) or 'nothing'}",
        f"# Masters with a backup.url: {', '.join(backup_masters) or 'none'}",
        "",
        *effective.to_toml().splitlines(),
    )
    document = tomllib.loads(effective.to_toml())
    document.update(revision=current.revision, applied=applied, backup_masters=backup_masters)
    session.show(document, lambda: text)


@config.command("apply")
@click.argument("file", type=click.Path(path_type=Path), required=False)
@click.option("--dry-run", is_flag=True, help="Only show the difference.")
@click.option("--prune", is_flag=True, help="Stop autoscaling what FILE omits. It keeps its size.")
@pass_session
def apply(session: Session, file: Path | None, dry_run: bool, prune: bool) -> None:
    """Change scaling and the backups' schedule without a restart, and show the difference.

    Stores FILE's [scaling] tables, and interval_s and keep of [backup], in the cluster. From then on they
    override every machine's file. FILE may have only these tables, and is by default the cluster.toml in use.

    \b
    Examples:
      clusterctl config apply --dry-run
      clusterctl config apply scaling.toml --prune
    """
    file = file or session.find_config()
    if file is None:
        raise click.UsageError("there is no cluster.toml to apply; name a FILE")
    text = read_config_text(file)
    wanted = parse_policy(text, str(file), environment=os.environ)

    pool_errors = session.client(ClusterClient).scaling.check_pools(list(wanted.pools))
    if pool_errors:
        raise ConfigError([f"{file}: {error}" for error in pool_errors])

    client = session.client(PolicyClient)
    current = client.get()
    destinations = session.client(BackupsClient).destinations()
    before = _in_effect(current, destinations)
    if wanted.schedule and before.schedule and wanted.schedule.keep < before.schedule.keep:
        if "keep" not in tomllib.loads(text).get("backup", {}):  # A default must not delete anything.
            problem = f"backup.keep would fall from {before.schedule.keep} to {wanted.schedule.keep}"
            raise ConfigError([f"{file}: {problem}, which deletes backups; name `keep` in the file"])
    if prune:
        no_shard_scaling = ShardScalingSettings() if before.shards else None
        all_off = Policy(pools=dict.fromkeys(before.pools), shards=no_shard_scaling)
        wanted = all_off.updated(wanted)
    applied = current.applied.updated(wanted)
    # A table that equals the leader's file is stored too, because the next leader's file may differ.
    is_new = applied != current.applied or not current.is_understood
    if is_new and not dry_run:
        client.set(applied, expected_revision=current.revision)

    changes = compare(before, before.updated(wanted))
    lines = [line for change in changes for line in _describe(change)] or ["no difference"]
    omitted = replace(before.without(wanted), schedule=None)
    lines += [f"{table} is not in the file, and stays; --prune removes it" for table in tables_of(omitted)]
    if current.applied.schedule and not wanted.schedule:
        lines.append("[backup] has neither interval_s nor keep in the file, so the schedule stays")
    if wanted.schedule and not destinations:
        lines.append("no running master has a backup.url, so no backup is taken; set it, and restart that master")
    if dry_run:
        lines.append("dry run: nothing was changed")
    elif is_new:
        lines.append("applied")
    lines.append("settings other than scaling and the backups' schedule still need a restart")
    plain: list[Plain] = [
        change._asdict() | {"options": [each._asdict() for each in change.options]} for change in changes
    ]
    session.show({"applied": is_new and not dry_run, "changes": plain}, lambda: join_lines(*lines))


def _in_effect(current: ClusterPolicy, destinations: list[BackupDestination]) -> Policy:
    """Return the tables in effect. Until a schedule is applied, it is that of a master that takes backups."""
    if current.applied.schedule or not destinations:
        return current.effective
    return replace(current.effective, schedule=BackupSchedule(destinations[0].interval_s, destinations[0].keep))


def _describe(change: TableChange) -> list[str]:
    lines = [f"{change.table} {change.action}"]
    for option in change.options:
        if option.before:
            lines.append(f"- {option.key} = {option.before}")
        if option.after:
            lines.append(f"+ {option.key} = {option.after}")
    return lines

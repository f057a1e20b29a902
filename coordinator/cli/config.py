"""clusterctl config: validate a configuration file."""

from __future__ import annotations

from pathlib import Path

import click

from coordinator.common.config.loader import find_daemon_config, load
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.console.output import join_lines
from coordinator.common.console.session import Group, Session, pass_session
from coordinator.common.console.table import paragraph
from coordinator.common.model.errors import ConfigError


def summary(path: str, config: ClusterConfig) -> str:
    """Summarize a valid configuration in one line."""
    masters = ", ".join(f"{master.id} at {master.grpc_address}" for master in config.masters)
    return (
        f"{path}: valid; cluster {config.name!r}, masters {masters or 'none'}, "
        f"{config.placement.shards} shards with {config.placement.replicas} replicas, "
        f"{len(config.cron.jobs)} cron jobs, {config.discovery.backend} discovery"
    )


@click.group(cls=Group)
def config() -> None:
    """Check a configuration before it is used."""


@config.command("check")
@click.argument("file", type=click.Path(path_type=Path), required=False)
@pass_session
def check(session: Session, file: Path | None) -> int:
    """Check a cluster.toml for unknown keys, invalid values and conflicting options.

    Applies CLUSTER__SECTION__KEY environment overrides and reports every error with its line or variable. Does not
    contact the cluster. Without FILE, checks what a daemon started here would use, which may be variables alone.

    \b
    Example:
      clusterctl config check cluster.toml
    """
    file = find_daemon_config(file or (Path(session.config_path) if session.config_path else None))
    source = str(file or "environment")
    try:
        found, problems = load(file), []
    except ConfigError as error:
        found, problems = None, [problem.removesuffix("; name one with --config") for problem in error.problems]
    except OSError as error:
        found, problems = None, [f"{file}: {error.strerror or error}"]

    def text() -> str:
        if found is not None:
            return paragraph(summary(source, found))
        return join_lines(*(f"error: {problem}" for problem in problems))

    session.show({"file": source, "valid": found is not None, "problems": list(problems)}, text)
    return 0 if found is not None else 1

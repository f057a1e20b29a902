"""`clusterctl cron import`: convert crontabs and Kubernetes CronJobs to a job file."""

from __future__ import annotations

import re
from pathlib import Path

import click
import yaml

from coordinator.common.config.schema import to_table
from coordinator.common.console.output import echo, yaml_text
from coordinator.common.console.session import Command, Session, pass_session
from coordinator.common.model.errors import InvalidRequest
from coordinator.common.schedule.parser import load_zone
from coordinator.features.cron.importing.conversion import Conversion
from coordinator.features.cron.importing.crontab import convert_crontab
from coordinator.features.cron.importing.kubernetes import convert_manifests


@click.command("import", cls=Command)
@click.argument("file", type=click.Path(exists=True, dir_okay=False, allow_dash=True, path_type=Path))
@click.option("--time-zone", default="UTC", show_default=True, help="Time zone of schedules that do not name one.")
@click.option("--system", is_flag=True, help="The crontab has a user field. Implied for etc/crontab and cron.d/*.")
@pass_session
def import_jobs(session: Session, file: Path, time_zone: str, system: bool) -> None:
    """Convert a crontab or Kubernetes CronJobs to a job file.

    Prints the file for `cron apply` and needs no cluster. Whatever cannot be converted is named on standard error. The
    exit status is 1 if an entry was skipped.

    \b
    Examples:
      crontab -l | clusterctl cron import - --time-zone Europe/Vienna > jobs.yaml
      kubectl get cronjobs -o yaml | clusterctl cron import - > jobs.yaml
    """
    load_zone(time_zone)
    conversion = _convert(file, time_zone, system)
    jobs = [to_table(job) for job in conversion.jobs.values()]
    session.show({"jobs": list(jobs)}, lambda: yaml_text({"jobs": jobs}))
    for warning in conversion.warnings:
        echo(f"warning: {warning}", err=True)
    for entry in conversion.skipped:
        echo(f"skipped {entry}", err=True)
    if conversion.skipped:
        raise click.exceptions.Exit(1)


def _convert(path: Path, time_zone: str, system: bool) -> Conversion:
    try:
        with click.open_file(path, encoding="utf-8-sig") as file:
            text = file.read()
        if re.search(r"\A\s*\{|^(apiVersion|kind):", text, re.MULTILINE):
            return convert_manifests(yaml.safe_load_all(text), time_zone)
    except (UnicodeDecodeError, yaml.YAMLError) as error:
        # The error's own message quotes the line, which may hold a secret.
        mark = getattr(error, "problem_mark", None)
        problem = f"invalid YAML at line {mark.line + 1}" if mark else "not UTF-8 text"
        raise InvalidRequest(f"{path}: {problem}; give a crontab or Kubernetes manifests") from None
    return convert_crontab(text, time_zone, system or path.match("etc/crontab") or path.match("cron.d/*"))

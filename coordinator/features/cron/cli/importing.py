"""`clusterctl cron import`: convert crontabs and Kubernetes CronJobs to a job file."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import click

from coordinator.common.config.schema import to_table
from coordinator.common.config.text_files import STANDARD_INPUT, read_file_or_input
from coordinator.common.console.output import echo, yaml_text
from coordinator.common.console.session import Command, Session, pass_session
from coordinator.common.console.yaml_input import parse_foreign_yaml
from coordinator.common.model.errors import InvalidRequest
from coordinator.common.model.options import check_id
from coordinator.common.schedule.parser import load_zone
from coordinator.features.cron.cli.crontab_origin import OriginOptions, find_origin
from coordinator.features.cron.importing.conversion import Conversion
from coordinator.features.cron.importing.crontab import Origin, Placement, convert_crontab
from coordinator.features.cron.importing.entries import read_entries
from coordinator.features.cron.importing.kubernetes import convert_manifests

_MANIFEST = re.compile(r"\A\s*\{|^(apiVersion|kind):", re.MULTILINE)


@click.command("import", cls=Command)
@click.argument("file", type=click.Path(exists=True, dir_okay=False, allow_dash=True, path_type=Path))
@click.option("--host", metavar="NAME", help="The machine that the crontab comes from. Default: this one.")
@click.option("--user", metavar="NAME", help="The account that the crontab belongs to. Default: this one.")
@click.option("--system", is_flag=True, help="The crontab has a user field. Implied for etc/crontab and cron.d/*.")
@click.option(
    "--on",
    type=click.Choice([placement.value for placement in Placement]),
    help="Run the crontab's jobs on its host (the default), on any one machine, or on every machine.",
)
@click.option("--set", "job_set", metavar="NAME", help="The set of the jobs. Default for a crontab: HOST-USER.")
@click.option(
    "--time-zone", help="Time zone of schedules that name none. Default: this machine's, or UTC for Kubernetes."
)
@pass_session
def import_jobs(
    session: Session,
    file: Path,
    host: str | None,
    user: str | None,
    system: bool,
    on: str | None,
    job_set: str | None,
    time_zone: str | None,
) -> None:
    """Convert a crontab or Kubernetes CronJobs to a job file.

    Prints the file for `cron apply` and needs no cluster. Applying a crontab's file replaces the jobs that were
    imported from that crontab before. Whatever cannot be converted is named on standard error. The exit status is 1 if
    an entry was skipped.

    \b
    Examples:
      crontab -l | clusterctl cron import - > jobs.yaml
      ssh web1 crontab -l | clusterctl cron import - --host web1 --user ann > web1.yaml
      clusterctl cron import /etc/crontab --on every > system.yaml
      kubectl get cronjobs -o yaml | clusterctl cron import - > jobs.yaml
    """
    if time_zone is not None:
        load_zone(time_zone)
    if job_set is not None and (advice := check_id(job_set)):
        raise InvalidRequest(f"invalid --set {job_set!r}; {advice}")
    text = _read(file)
    header: dict[str, Any]
    if _MANIFEST.search(text):
        for option, value in {"--host": host, "--user": user, "--system": system, "--on": on}.items():
            if value:
                raise InvalidRequest(f"{option} applies to crontabs, not to Kubernetes manifests; remove it")
        conversion = convert_manifests(parse_foreign_yaml(text, _name(file)), time_zone or "UTC")
        header = {"set": job_set} if job_set else {}
    else:
        entries = read_entries(text)
        options = OriginOptions(host=host, user=user, is_system=system, time_zone=time_zone, job_set=job_set)
        origin = find_origin(file, text, entries, options)
        placement = Placement(on) if on else Placement.HOST
        echo(_describe(origin, placement), err=True)
        conversion = convert_crontab(entries, origin, placement)
        header = {"set": origin.job_set}
        if conversion.skipped:
            conversion.warnings.append(
                "the file omits `prune: true`, which would delete the job of a skipped line, so jobs of edited or "
                "removed lines can remain; fix or remove the skipped lines, or use `cron apply --prune`"
            )
        else:
            header["prune"] = True
    _print(session, header, conversion)


def _read(path: Path) -> str:
    text = read_file_or_input(path)
    # A failed `crontab -l` or `ssh` prints nothing, and that must not become a file that deletes every job.
    if not text.strip():
        raise InvalidRequest(
            f"{_name(path)} is empty; check the command that wrote it, "
            "or import a crontab with only a comment to delete its jobs"
        )
    return text


def _name(path: Path) -> str:
    return STANDARD_INPUT if str(path) == "-" else str(path)


def _describe(origin: Origin, placement: Placement) -> str:
    crontab = "a system crontab" if origin.user is None else f"the crontab of {origin.user}"
    machines = {Placement.HOST: origin.host, Placement.ANY: "any one machine", Placement.EVERY: "every machine"}
    return (
        f"importing {crontab} on {origin.host} as set {origin.job_set}, "
        f"in time zone {origin.time_zone}, to run on {machines[placement]}"
    )


def _print(session: Session, header: dict[str, Any], conversion: Conversion) -> None:
    """Print the job file and the messages, and exit with status 1 if anything was skipped."""
    document: dict[str, Any] = header | {"jobs": [to_table(job) for job in conversion.jobs.values()]}
    session.show(document, lambda: yaml_text(document))
    for entry in conversion.skipped:
        echo(f"skipped {entry}", err=True)
    for warning in conversion.warnings:
        echo(f"warning: {warning}", err=True)
    if conversion.skipped:
        raise click.exceptions.Exit(1)

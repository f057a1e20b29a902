"""clusterctl status: summarize what the masters know, or check every daemon from this machine."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

import click

from coordinator.api import records
from coordinator.cli.diagnosis.checks import evaluate, verdict_of
from coordinator.cli.diagnosis.output import show_findings
from coordinator.cli.diagnosis.report import build_report, write_report
from coordinator.cli.diagnosis.survey import take_survey
from coordinator.cli.masters import masters_table
from coordinator.cli.verdict import Verdict, evaluate_health
from coordinator.client import ClusterClient, PoolSummary
from coordinator.common.console.formatting import local_time
from coordinator.common.console.output import echo, join_lines
from coordinator.common.console.session import RunnableGroup, Session, pass_session
from coordinator.common.console.table import facts, paragraph
from coordinator.common.model.errors import CoordinatorError, Expired, NoLeader, NotLeader, Overloaded
from coordinator.common.model.formatting import format_names

NOTABLE_UTILIZATION_PERCENT = 70


def _problem_lines(response: records.GetStatusResponse, verdict: Verdict) -> list[str]:
    """Return the problems and notes, followed by an empty line if there are any."""
    warnings = [paragraph(problem.text, "critical: ") for problem in verdict.critical]
    warnings += [paragraph(line, "app error: ") for line in _describe_app_errors(response.app_errors)]
    warnings += [paragraph(problem.text, "warning: ") for problem in verdict.problems if not problem.is_critical]
    warnings += [paragraph(gap, "warning: ") for gap in response.confinement_gaps]
    warnings += [paragraph(line, "in progress: ") for line in response.progress]
    warnings += [paragraph(line, "note: ") for line in response.notes]
    return [*warnings, ""] if warnings else []


def status_text(response: records.GetStatusResponse, verdict: Verdict, pools: Sequence[PoolSummary] = ()) -> str:
    """Format the status, with the problems first."""
    states = ", ".join(f"{count} {state}" for state, count in sorted(response.nodes_by_state.items()) if count)
    shards = f"{response.shards}, {response.settings.replicas} replicas each"
    if response.shards_short_of_replicas:
        shards += f"; {response.shards_short_of_replicas} under-replicated"
    if response.shards_unavailable:
        shards += f"; {response.shards_unavailable} unavailable"
    jobs = f"{response.jobs}, {response.launches_in_progress} launches in progress"
    if response.jobs_without_owner:
        jobs += f"; {response.jobs_without_owner} without an owner"
    if response.settings.is_on_hold:
        jobs += "; on hold"
    elif response.settings.cron_paused:
        jobs += "; schedules are paused"
    moves = f"{response.moves} in progress" + ("; rebalancing is paused" if response.settings.rebalance_paused else "")
    pairs = [
        (
            "cluster",
            f"{response.cluster_name} ({response.cluster_id})" if response.cluster_id else response.cluster_name,
        ),
        ("health", verdict.headline),
        ("leader", f"{response.leader_id or 'none'}, term {response.term}, index {response.index}"),
        ("version", f"cluster version {response.cluster_version}"),
        ("workers", states or "none"),
        *([("gateways", _gateways_text(response.gateways))] if response.gateways else []),
        ("shards", shards),
        ("survives", survival_text(response)),
        ("moves", moves),
        ("cron jobs", jobs),
        *([("tasks", _tasks_text(pools))] if pools else []),
        ("last change", local_time(response.time_unix_ms)),
    ]
    return join_lines(*_problem_lines(response, verdict), facts(pairs), "", masters_table(response.masters))


def _gateways_text(gateways: Mapping[str, records.GatewayStatus]) -> str:
    running = sum(bool(each.process_id) for each in gateways.values())
    memory_bytes = sum(each.memory_bytes for each in gateways.values())
    restarts = sum(each.restarts for each in gateways.values())
    return f"{running} of {len(gateways)} processes running, in {memory_bytes >> 20} MiB; {restarts} restart(s)"


def _describe_app_errors(errors: Mapping[str, str]) -> list[str]:
    """Return each distinct error with its workers. A role that may not see the errors gets no line."""
    workers_by_error: dict[str, list[str]] = {}
    for worker_id, error in sorted(errors.items()):
        if error:
            workers_by_error.setdefault(error, []).append(worker_id)
    return [f"on {format_names(workers)}: {error}" for error, workers in workers_by_error.items()]


def survival_text(response: records.GetStatusResponse) -> str:
    """Say how many machines can fail at once without stopping the service, and without losing data."""
    masters, workers, copies = response.master_failures_survived, response.worker_failures_survived, response.copies_min
    failures = {0: "no failure", 1: "1 failure"}.get(count := min(masters, workers), f"{count} failures")
    data = {
        0: "some data has NO copy in service",
        1: "data has ONE copy, which is lost with its disk",
    }.get(copies, f"data has {copies} copies, and outlasts the loss of {copies - 1}")
    return f"{failures} (masters: {masters}, workers: {workers}); {data}"


def _tasks_text(pools: Sequence[PoolSummary]) -> str:
    counts = (
        f"{sum(pool.running for pool in pools)} running in {sum(pool.slots for pool in pools)} slots, "
        f"{sum(pool.waiting for pool in pools)} waiting, {sum(pool.dead for pool in pools)} dead"
    )
    # Free slots alone would make a worker look idle whose event loops are full.
    busiest_percent = max((each.utilization_percent for pool in pools for each in pool.instances), default=0)
    if busiest_percent < NOTABLE_UTILIZATION_PERCENT:
        return counts
    return f"{counts}; the busiest instance is at {busiest_percent:.0f}% utilization"


@click.group(cls=RunnableGroup, invoke_without_command=True, subcommand_metavar="[check]")
@pass_session
def status(session: Session) -> int:
    """Show the cluster's problems and resources, or check every daemon.

    Lists the problems first, including the alerts: critical ones before warnings, and causes before symptoms. The line
    `health` sums them up, as `status check` and the dashboard do. High load is a problem once its alert fires.

    If there is no leader, shows one master's view with a warning and exits with status 1. It also exits with 1 if the
    app cannot start on some worker, and shows an operator the error. Otherwise the status is 0, even with problems, so
    a script should use `status check`, or read `critical_problems` from the JSON.

    \b
    Examples:
      clusterctl status
      clusterctl status -o json | jq '.problem_details'
    """
    if click.get_current_context().invoked_subcommand:
        return 0
    return _summarize(session)


@status.command()
@click.option(
    "--report",
    "report_path",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Also write this JSON file for a bug report. It has no secrets, logs or users' text.",
)
@pass_session
def check(session: Session, report_path: Path | None) -> int:
    """Check every daemon from this machine.

    Run it where your applications or workers run. After the problems, it lists checks of reachability, the workers'
    health, clocks, certificates, confinement, disks, queues, and the versions of the daemons and of your apps. It exits
    with 1 if a check fails, but not for a warning or an alert. It changes nothing, and works without a leader.

    \b
    Examples:
      clusterctl status check -o json | jq '.findings[] | select(.result != "ok")'
      clusterctl status check --report report.json
    """
    survey = take_survey(session)
    findings = evaluate(survey)
    if report_path:
        write_report(report_path, build_report(survey, findings))
        advice = "It can name your machines, apps, pools and paths, so read it before you share it."
        echo(f"Wrote {report_path}. {advice}", err=True)
    return show_findings(session, findings, heading=_problem_lines(survey.status, verdict_of(survey)))


def _summarize(session: Session) -> int:
    client = session.client(ClusterClient)
    error = ""
    try:
        response = client.status()
    except (NoLeader, NotLeader, Expired, Overloaded) as failure:
        error = str(failure)
        response = client.status(stale=True)
    pools: list[PoolSummary] = []
    pools_error = ""
    if response.pools:  # Only the dispatchers know the state of the queues.
        try:
            pools = client.pools.list()
        except CoordinatorError as failure:
            pools_error = str(failure)
    silent_shards = pools[0].silent_shards if pools else ()
    verdict = evaluate_health(response, error=error, pools_error=pools_error, silent_shards=silent_shards)
    document = replace(
        response,
        problems=[problem.text for problem in verdict.problems],
        critical_problems=len(verdict.critical),
        problem_details=verdict.problems,
    )
    session.show(document, lambda: status_text(response, verdict, pools))
    return 1 if error or response.app_errors else 0

"""Show the releases, and how the instances change over. They do so whether or not anybody watches."""

from __future__ import annotations

import time

from coordinator.api import records
from coordinator.api.conversion import from_proto
from coordinator.api.v1.release_pb2 import Deployment
from coordinator.apps.deployments.cli.calls import DeployCalls
from coordinator.apps.deployments.cli.plan import label_of
from coordinator.apps.deployments.environment import read_llm
from coordinator.apps.deployments.history import describe_content
from coordinator.common.console.formatting import local_time
from coordinator.common.console.output import echo, join_lines, join_sections
from coordinator.common.console.session import Session
from coordinator.common.console.structure import Plain
from coordinator.common.console.table import Column, table
from coordinator.common.model.errors import CoordinatorError, DefiniteError
from coordinator.common.model.formatting import format_names
from coordinator.common.rpc.retry import may_retry

POLL_S = 0.2


def watch(session: Session, deployment: Deployment, *, timeout_s: float) -> None:
    """Report each instance as it arrives. Raises DefiniteError unless all that are up serve the release."""
    number = deployment.release.number
    deadline_s = time.monotonic() + timeout_s
    shown_states: dict[str, str] = {}
    while True:
        listed = _list_through_elections(session, deployment.app, deadline_s)
        current = listed.releases[0]
        if current.number != number:
            raise DefiniteError(f"{current.deployed_by} has replaced release {number} with {current.number} meanwhile")
        for instance in listed.instances:
            if instance.state != "loading" and shown_states.get(instance.id) != instance.state:
                shown_states[instance.id] = instance.state
                item: Plain = {"instance": instance.id, "release": number, "state": instance.state}
                session.show_item(item, f"{instance.id}: {_describe_state(instance)}")
        loading = [each.id for each in listed.instances if each.state == "loading"]
        if not loading:
            break
        if time.monotonic() > deadline_s:
            problem = f"release {number} is still loading on {format_names(loading)} after {timeout_s:g} s"
            raise DefiniteError(f"{problem}; see the logs there, or run `clusterctl releases rollback`")
        time.sleep(POLL_S)
    for warning in listed.warnings:
        echo(f"warning: {warning}", err=True)
    failed = [each.id for each in listed.instances if each.state in ("failed", "ahead")]
    if failed:
        problem = f"release {number} is current, but {format_names(failed)} cannot load it, and will keep trying"
        raise DefiniteError(f"{problem}; fix the cause, or run `clusterctl releases rollback`")
    serving = sum(each.state == "serving" for each in listed.instances)
    session.say(f"deployed release {number} to {serving} of {len(listed.instances)} instance(s)")


def _list_through_elections(session: Session, app: str, deadline_s: float) -> records.AppReleases:
    while True:
        try:
            return from_proto(records.AppReleases, session.client(DeployCalls).releases_of(app))
        except CoordinatorError as error:
            if not may_retry(error) or time.monotonic() > deadline_s:
                raise
        time.sleep(POLL_S)


def _describe_state(instance: records.InstanceRollout) -> str:
    match instance.state:
        case "serving" if instance.report.outdated_attempts:
            return f"serving; {instance.report.outdated_attempts} running task(s) still have the old code"
        case "failed" if instance.error:
            return f"failed: {instance.error}"
        case "down":
            return "down; it loads the current release when it returns"
        case "ahead":
            return "has a newer release than the restored backup"
    return instance.state


def releases_text(listed: records.AppReleases) -> str:
    """Format an app's releases, variables and instances."""
    heading = f"{listed.app} has no release, and runs from each worker's disk"
    if listed.releases:
        columns = [Column("RELEASE"), Column("DEPLOYED"), Column("BY", wrap=True), Column("CONTENT", wrap=True)]
        rows = [
            [
                f"{each.number} (current)" if each is listed.releases[0] else str(each.number),
                local_time(each.deployed_unix_ms),
                f"{each.deployed_by} ({each.deployed_from})",
                describe_content(each),
            ]
            for each in listed.releases
        ]
        heading = join_lines(listed.app, table(columns, rows))
        if listed.releases[0].llm:  # Only an operator gets it.
            heading = join_lines(heading, "", f"model: {read_llm(listed.releases[0].llm).model}")
    columns = [Column("INSTANCE"), Column("RELEASE"), Column("VERSION"), Column("STATE", wrap=True)]
    rows = [
        [each.id, str(each.report.release or "-"), each.report.version or "-", _describe_state(each)]
        for each in listed.instances
    ]
    return join_sections(
        heading,
        f"variables: {', '.join(map(label_of, listed.variables)) or 'none'}",
        table(columns, rows),
        *(f"warning: {each}" for each in listed.warnings),
    )

"""clusterctl run and replay: one task in the foreground. The work is done by worker_agent/testing/foreground."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import tempfile
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

import click

from coordinator.common.console.session import Session, pass_session
from coordinator.common.rpc.locator import ClusterLocator
from coordinator.common.runtime.files import TEMPORARY_VARIABLES
from coordinator.fleet.tasks.cli.options import arguments_option


@dataclass(frozen=True)
class Job:
    """What the command passes to the process that imports the app."""

    locator: ClusterLocator
    timeout_s: float
    app: str
    name: str = ""
    user: str = ""
    arguments: dict[str, Any] = field(default_factory=dict)
    replayed_id: str = ""
    message: str = ""


@click.command()
@click.argument("app", metavar="MODULE:APP")
@click.argument("name", metavar="TASK")
@click.option("--user", default="", help="The task's user.")
@arguments_option
@click.option("--message", default="", help="Run it as the turn that answers this, in a new thread.")
@pass_session
def run(session: Session, app: str, name: str, user: str, arguments: dict[str, Any], message: str) -> int:
    """Run one task in the foreground, without a cluster, so that breakpoint() works.

    Steps and model calls are real. The state starts empty and is not kept, sleeps are skipped, and you are asked for
    signals. A child runs if the task awaits it.

    Exits with status 0 if the handler returns, and 1 if it raises.

    \b
    Examples:
      clusterctl run my_agent:app chat --user ann --args '{"message":"hi"}'
    """
    if message and not user:
        raise click.UsageError("a thread belongs to a user; add --user")
    job = Job(_locator(session), session.timeout_s, app, name=name, user=user, arguments=arguments, message=message)
    return _run_job(session, job)


@click.command()
@click.argument("app", metavar="MODULE:APP")
@click.argument("task_id")
@pass_session
def replay(session: Session, app: str, task_id: str) -> int:
    """Replay a task of the cluster in the foreground, so that breakpoint() works.

    The handler gets the arguments, state and step results that the task recorded. Nothing changes: the replay stops at
    the first call that was not recorded, such as a new step, a network call or a write to a file.

    Exits with status 0 if the handler returns, and 1 if it raises or the replay stops.

    \b
    Examples:
      clusterctl replay my_agent:app "$id"
    """
    if not task_id:
        raise click.UsageError("TASK_ID is empty; see `clusterctl tasks list`")
    return _run_job(session, Job(_locator(session), session.timeout_s, app, replayed_id=task_id))


def _locator(session: Session) -> ClusterLocator:
    return ClusterLocator(session.config_path, session.addresses, session.certificate_directory, session.identity_name)


def _run_job(session: Session, job: Job) -> int:
    if session.output != "table":
        raise click.UsageError("this command prints text; omit -o")
    config = job.locator.load_config()
    environment = os.environ | {"PYTHONHASHSEED": str(config.tasks.hash_seed if config else 0)}
    # Whatever the process stores of a user, such as a workspace, is removed however it ends.
    with tempfile.TemporaryDirectory(prefix="run-") as scratch:
        (path := Path(scratch, "job.json")).write_text(json.dumps(asdict(job), default=str))
        command = [sys.executable, "-P", "-u", "-m", "worker_agent.testing.foreground", str(path)]
        with subprocess.Popen(command, env=environment | dict.fromkeys(TEMPORARY_VARIABLES, scratch)) as process:
            signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C belongs to the debugger.
            signal.signal(signal.SIGTERM, lambda *_: process.terminate())
    return process.returncode if process.returncode >= 0 else 128 - process.returncode

"""clusterctl models: check providers. The work is done by worker_agent/testing/model_check.py, in another process."""

from __future__ import annotations

import json
import subprocess
import sys
from dataclasses import asdict, dataclass

import click

from coordinator.cli.diagnosis.checks import Finding
from coordinator.cli.diagnosis.output import show_findings
from coordinator.common.console.session import Group, Session, pass_session
from coordinator.common.model.extras import check_extra
from coordinator.common.rpc.locator import ClusterLocator


@dataclass(frozen=True)
class ModelCheckJob:
    """What the command passes to that process."""

    locator: ClusterLocator
    models: list[str]
    """Empty for `llm.model` and `llm.fallback`."""


def check_models(job: ModelCheckJob) -> list[Finding]:
    """Return the findings for a job's models. Raises ConfigError."""
    check_extra("worker", "checking a model")
    job.locator.load_config()  # So that a mistake in it gets the usual message.
    command = [sys.executable, "-P", "-m", "worker_agent.testing.model_check"]
    given = json.dumps(asdict(job), default=str)
    done = subprocess.run(command, input=given, stdout=subprocess.PIPE, text=True, check=False)
    if done.returncode:
        return [Finding("models", "failed", f"the check ended with status {done.returncode}; see its output above")]
    return [Finding(**each) for each in json.loads(done.stdout)]


@click.group(cls=Group)
def models() -> None:
    """Check that a model and its key work."""


@models.command("check")
@click.argument("names", nargs=-1, metavar="[MODEL]...")
@pass_session
def check(session: Session, names: tuple[str, ...]) -> int:
    """Try each MODEL, or else llm.model and llm.fallback.

    Runs a short tool loop, a second turn and a cached prompt through ctx.llm, with the key in this shell, and says what
    that cost. It uses about 12,000 tokens for each model, and needs no cluster. Exits with status 1 if a check fails.

    \b
    Examples:
      clusterctl models check
      clusterctl models check anthropic:claude-sonnet-5-6
    """
    locator = ClusterLocator(
        session.config_path, session.addresses, session.certificate_directory, session.identity_name
    )
    return show_findings(session, check_models(ModelCheckJob(locator, list(names))))

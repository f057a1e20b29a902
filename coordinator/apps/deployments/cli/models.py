"""clusterctl models: check providers. The work is done by worker_agent/testing/model_check.py, in another process."""

from __future__ import annotations

import json
from collections.abc import Sequence

import click

from coordinator.api.v1.release_pb2 import ROLLOUT_STATE_SERVING, AppReleases
from coordinator.apps.deployments.cli.calls import DeployCalls
from coordinator.apps.deployments.model_check import ModelCheckJob, run_model_check
from coordinator.cli.diagnosis.checks import Finding
from coordinator.cli.diagnosis.output import show_findings
from coordinator.common.config.loader import config_without_cluster
from coordinator.common.console.session import Group, Session, pass_session
from coordinator.common.model.errors import ConfigError, CoordinatorError, DefiniteError
from coordinator.common.model.extras import check_extra


@click.group(cls=Group)
def models() -> None:
    """Check that a model and its key work."""


@models.command("check")
@click.argument("names", nargs=-1, metavar="[MODEL]...")
@click.option("--worker", "worker_id", metavar="ID", default="", help="Check on this worker or instance.")
@click.option("--local", "is_local", is_flag=True, help="Use this shell's keys and configuration, and no cluster.")
@pass_session
def check(session: Session, *, names: tuple[str, ...], worker_id: str, is_local: bool) -> int:
    """Try each MODEL, or else llm.model and llm.fallback.

    Runs a short tool loop, a second turn and a cached prompt through ctx.llm, and says what that cost. It uses about
    12,000 tokens for each model. Exits with status 1 if a check fails.

    It runs on one worker of each app, with the settings and keys that serve there. Without a cluster, or beside
    `clusterctl dev`, it uses those of this shell.

    \b
    Examples:
      clusterctl models check
      clusterctl models check --local anthropic:claude-sonnet-5-6
    """
    if worker_id and is_local:
        raise click.UsageError("--worker and --local do not go together; use one")
    if not is_local:
        try:
            worker_ids = [worker_id] if worker_id else _choose_workers(session)
            if worker_ids:
                return _check_on_workers(session, worker_ids, names)
        except CoordinatorError as error:
            # This shell's models may work although the deployed ones do not, so they are no substitute.
            raise ConfigError([str(error), "to check this shell's keys and settings instead, add --local"]) from None
    check_extra("worker", "checking a model")
    config = session.load_config() or config_without_cluster()
    session.say("checking with this shell's keys and settings")
    return show_findings(session, _parse(run_model_check(ModelCheckJob(llm=config.llm, models=list(names)))))


def _choose_workers(session: Session) -> list[str]:
    """Return one worker of each app, or none if there is no cluster with an app."""
    if not session.has_cluster():
        return []
    apps = session.client(DeployCalls).apps()
    if session.is_quickstart():  # Its workers have only the variables of a shell, or those of the stand-in model.
        apps = [each for each in apps if each.releases]
    # An app that was renamed keeps its history.
    candidates = [each for each in apps if each.instances] or apps
    return [_serving_worker(each) for each in candidates]


def _serving_worker(app: AppReleases) -> str:
    serving = [each for each in app.instances if each.state == ROLLOUT_STATE_SERVING]
    if not serving:
        raise DefiniteError(f"no instance serves the current code of {app.app}; see `clusterctl releases list`")
    # The one with the most pools has the most keys.
    return max(serving, key=lambda each: (len(each.pools), not each.is_stateless)).id


def _check_on_workers(session: Session, worker_ids: Sequence[str], names: Sequence[str]) -> int:
    findings = []
    for worker_id in worker_ids:
        session.say(f"checking on {worker_id}, with the keys and settings that serve there")
        findings += _parse(session.client(DeployCalls).check_models(worker_id, names))
    return show_findings(session, findings)


def _parse(findings_json: str) -> list[Finding]:
    return [Finding(**each) for each in json.loads(findings_json)]

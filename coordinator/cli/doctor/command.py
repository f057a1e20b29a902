"""The `clusterctl doctor` command."""

import json
from dataclasses import asdict
from pathlib import Path
from typing import Any

import click

from coordinator.cli.doctor.checks import evaluate
from coordinator.cli.doctor.models import ModelCheckJob, check_models
from coordinator.cli.doctor.report import build_report
from coordinator.cli.doctor.survey import take_survey
from coordinator.common.console.output import echo
from coordinator.common.console.session import Command, Session, pass_session
from coordinator.common.console.table import Column, table
from coordinator.common.model.errors import CoordinatorError
from coordinator.common.rpc.locator import ClusterLocator

COLUMNS = (Column("CHECK"), Column("RESULT"), Column("DETAIL", wrap=True))


@click.command(cls=Command)
@click.option(
    "--model",
    "models",
    multiple=True,
    is_flag=False,
    flag_value="",
    metavar="[NAME]",
    help="Check this model instead of the cluster. Without a name, check llm.model and llm.fallback.",
)
@click.option(
    "--report",
    "report_path",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Also write this JSON file for a bug report. It has no secrets, logs or users' text.",
)
@pass_session
def doctor(session: Session, models: tuple[str, ...], report_path: Path | None) -> int:
    """Check reachability, clocks, certificates, confinement, disks, versions and queues, or a model provider.

    Connects to every daemon from this machine, so run it where your applications or workers run. It changes nothing,
    and works without a leader. Exits with status 1 if a check fails, but not for warnings.

    The check of versions covers your apps. It warns if an app's instances run different code or are still loading
    its release, and fails if one cannot load it.

    With --model, it runs a short tool loop, a second turn and a cached prompt through ctx.llm, with the key in this
    shell, and says what that cost. It uses about 12,000 tokens for each model, and needs no cluster.

    \b
    Examples:
      clusterctl doctor
      clusterctl doctor --model
      clusterctl doctor --report report.json
      clusterctl doctor -o json | jq '.findings[] | select(.result != "ok")'
    """
    if models and report_path:
        raise click.UsageError("--report describes the cluster; omit --model")
    if models:
        locator = ClusterLocator(
            session.config_path, session.addresses, session.certificate_directory, session.identity_name
        )
        findings = check_models(ModelCheckJob(locator, [name for name in models if name]))
    else:
        survey = take_survey(session)
        findings = evaluate(survey)
        if report_path:
            _write_report(report_path, build_report(survey, findings))
    has_passed = all(each.result != "failed" for each in findings)
    rows = [(each.check, each.result, each.detail) for each in findings]
    session.show({"passed": has_passed, "findings": [asdict(each) for each in findings]}, lambda: table(COLUMNS, rows))
    return 0 if has_passed else 1


def _write_report(path: Path, report: dict[str, Any]) -> None:
    try:
        path.write_text(json.dumps(report, indent=2) + "\n", encoding="utf-8")
    except OSError as error:
        raise CoordinatorError(f"cannot write {path}: {error.strerror}; check --report") from None
    echo(f"Wrote {path}. It can name your machines, apps, pools and paths, so read it before you share it.", err=True)

"""The `clusterctl doctor` command."""

from dataclasses import asdict

import click

from coordinator.cli.doctor.checks import evaluate
from coordinator.cli.doctor.models import ModelCheckJob, check_models
from coordinator.cli.doctor.survey import take_survey
from coordinator.common.console.session import Command, Session, pass_session
from coordinator.common.console.table import Column, table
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
@pass_session
def doctor(session: Session, models: tuple[str, ...]) -> int:
    """Check reachability, clocks, certificates, confinement, disks, versions and queues, or a model provider.

    Connects to every daemon from this machine, so run it where your applications or workers run. It changes nothing,
    and works without a leader. Exits with status 1 if a check fails, but not for warnings.

    With --model, it runs a short tool loop, a second turn and a cached prompt through ctx.llm, with the key in this
    shell, and says what that cost. It uses about 12,000 tokens for each model, and needs no cluster.

    \b
    Examples:
      clusterctl doctor
      clusterctl doctor --model
      clusterctl doctor -o json | jq '.findings[] | select(.result != "ok")'
    """
    if models:
        locator = ClusterLocator(
            session.config_path, session.addresses, session.certificate_directory, session.identity_name
        )
        findings = check_models(ModelCheckJob(locator, [name for name in models if name]))
    else:
        findings = evaluate(take_survey(session))
    has_passed = all(each.result != "failed" for each in findings)
    rows = [(each.check, each.result, each.detail) for each in findings]
    session.show({"passed": has_passed, "findings": [asdict(each) for each in findings]}, lambda: table(COLUMNS, rows))
    return 0 if has_passed else 1

"""The `clusterctl doctor` command."""

from dataclasses import asdict

import click

from coordinator.cli.doctor.checks import evaluate
from coordinator.cli.doctor.survey import take_survey
from coordinator.common.console.session import Command, Session, pass_session
from coordinator.common.console.table import Column, table

COLUMNS = (Column("CHECK"), Column("RESULT"), Column("DETAIL", wrap=True))


@click.command(cls=Command)
@pass_session
def doctor(session: Session) -> int:
    """Check reachability, clocks, certificates, confinement, disks, versions and queues.

    Connects to every daemon from this machine, so run it where your applications or workers run. It changes nothing,
    and works without a leader. Exits with status 1 if a check fails, but not for warnings.

    \b
    Examples:
      clusterctl doctor
      clusterctl doctor -o json | jq '.findings[] | select(.result != "ok")'
    """
    findings = evaluate(take_survey(session))
    has_passed = all(each.result != "failed" for each in findings)
    rows = [(each.check, each.result, each.detail) for each in findings]
    session.show({"passed": has_passed, "findings": [asdict(each) for each in findings]}, lambda: table(COLUMNS, rows))
    return 0 if has_passed else 1

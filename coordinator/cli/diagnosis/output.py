"""Show findings, for `clusterctl status check` and `clusterctl models check`."""

from collections.abc import Sequence
from dataclasses import asdict

from coordinator.cli.diagnosis.checks import Finding
from coordinator.common.console.output import join_lines
from coordinator.common.console.session import Session
from coordinator.common.console.structure import Plain
from coordinator.common.console.table import Column, table

COLUMNS = (Column("CHECK"), Column("RESULT"), Column("DETAIL", wrap=True))


def show_findings(session: Session, findings: Sequence[Finding], heading: Sequence[str] = ()) -> int:
    """Print the findings, and return the exit status. Only the text output has the lines of `heading`."""
    has_passed = all(each.result != "failed" for each in findings)
    rows = [(each.check, each.result, each.detail) for each in findings]
    document: Plain = {"passed": has_passed, "findings": [asdict(each) for each in findings]}
    session.show(document, lambda: join_lines(*heading, table(COLUMNS, rows)))
    return 0 if has_passed else 1

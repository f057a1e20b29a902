"""The generated blocks of hand-written pages. `tools/generate --check` compares them with the committed ones."""

import pytest

from coordinator.fleet.scaling.autoscaling.deciding import proposals
from tools.dev.blocks import MissingBlock, replace_block
from tools.dev.environment import ROOT
from tools.dev.scaling_table import render_scaling_rules

START = "<!-- tools/generate writes the rows from here. -->\n"
END = "<!-- End of the rows. -->\n"


def test_only_the_block_is_replaced() -> None:
    """The text around it stays."""
    page = replace_block(f"# Title\n{START}old\n{END}after\n", "new", name="the rows", source="here")
    assert page == f"# Title\n{START}\nnew\n\n{END}after\n"


@pytest.mark.parametrize("rest", ["", START, END, END + START])
def test_a_page_without_both_comments_is_refused(rest: str) -> None:
    """Otherwise the rest of the page would be lost."""
    with pytest.raises(MissingBlock, match='the page "Title" has no place for the rows'):
        replace_block(f"# Title\n{rest}", "new", name="the rows", source="here")


def test_the_scaling_rules_follow_the_autoscaler(monkeypatch: pytest.MonkeyPatch) -> None:
    """A changed constant changes the table."""
    monkeypatch.setattr(proposals, "TOLERANCE", 1.2)
    assert "| `tracking` | The 60 s mean of demand is over 84% of the slots |" in render_scaling_rules(ROOT)

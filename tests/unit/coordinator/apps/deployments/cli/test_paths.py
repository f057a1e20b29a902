"""The paths that a deployment prints."""

from __future__ import annotations

from coordinator.apps.deployments.cli.paths import describe_paths
from coordinator.apps.deployments.selection import Reason


def test_many_new_files_hide_neither_a_removed_nor_an_ignored_one() -> None:
    """Twenty paths are named, and the rest are counted."""
    new = {"shop.py", "users.csv", *(f"kb/{number}.md" for number in range(99))}
    lines = list(describe_paths(old={"shop.py", "prompt.txt"}, new=new, ignored={"index.pkl": Reason.GIT_IGNORE}))
    assert lines[0] == "added users.csv"
    assert lines[18:21] == ["added 82 more", "removed prompt.txt", "ignored index.pkl (by .gitignore)"]
    assert not list(describe_paths(old=new, new=new, ignored={}))

"""Packing a real Git repository."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from coordinator.apps.deployments.packing import read_directory
from tests.unit.coordinator.apps.deployments.test_packing import packed, write

pytestmark = pytest.mark.skipif(not shutil.which("git"), reason="needs Git")

TRACKED = {"shop.py", "kb/logistics.md", "kb/logé 1.md", "login/pages/a.html", ".prompts/system.md", "sample.log"}


def git(directory: Path, *arguments: str) -> None:
    variables = {"PATH": os.environ["PATH"]}
    identity = ["-c", "user.name=ann", "-c", "user.email=ann@example.com"]
    subprocess.run(["git", *identity, *arguments], cwd=directory, env=variables, check=True, capture_output=True)


def commit_all(directory: Path) -> None:
    git(directory, "init")
    git(directory, "add", "--force", ".")
    git(directory, "commit", "-m", "all")


@pytest.fixture
def app(tmp_path: Path) -> Path:
    """An app in a part of a repository."""
    app = tmp_path / "repository/app"
    write(app, *TRACKED, ".env")
    write(app.parent, ".gitignore", text="log*")
    commit_all(app.parent)
    write(app, "login/session", ".prompts/token")
    return app


def test_tracked_files_are_in_unless_an_earlier_rule_leaves_them_out(app: Path) -> None:
    """Their untracked neighbours stay out, and a new file needs no commit."""
    assert packed(app) == TRACKED
    write(app, ".deployignore", text="kb/\n*.html")
    write(app, "new.py")
    (app / "sample.log").unlink()
    assert packed(app) == {"shop.py", "new.py", ".prompts/system.md"}


def test_worktrees_and_submodules_have_their_own_tracked_files(app: Path, tmp_path: Path) -> None:
    """Their .git is not packed."""
    git(app, "worktree", "add", str(tmp_path / "linked"))
    assert packed(tmp_path / "linked/app") == TRACKED
    write(app, "logic/logo.svg")
    commit_all(app / "logic")
    git(app, "add", "--force", "logic")
    assert packed(app) == TRACKED | {"logic/logo.svg"}


def test_another_accounts_repository_is_read_but_runs_nothing(app: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A CI job often has one. The variables of a Git hook do not matter either."""
    git(app, "config", "core.fsmonitor", f"touch {app}/ran #")
    if os.geteuid() == 0:
        os.chown(app.parent, 1234, 1234)
    monkeypatch.setenv("GIT_INDEX_FILE", "elsewhere")
    assert packed(app) == TRACKED


def test_without_git_the_command_warns(app: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A slim image may have the checkout only."""
    monkeypatch.setenv("PATH", str(app))
    directory = read_directory(app)
    assert "cannot ask Git" in directory.warnings[0]
    assert "kb/logistics.md" in directory.ignored

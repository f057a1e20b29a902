"""Get the code of an earlier commit, to test an upgrade from it."""

from __future__ import annotations

import compileall
import subprocess
from pathlib import Path

import pytest

from tools.dev.environment import ROOT


def extract_sources(commit: str, directory: Path) -> Path:
    """Put a commit's packages into `directory`, for PYTHONPATH, and return it. Fail the test if git lacks them."""
    try:
        archive = subprocess.check_output(["git", "archive", commit, "coordinator", "worker_agent"], cwd=ROOT)
    except (OSError, subprocess.CalledProcessError):
        pytest.fail(f"this checkout lacks commit {commit}; use a git clone, and `git fetch --unshallow` a shallow one")
    subprocess.run(["tar", "x"], input=archive, cwd=directory, check=True)
    compileall.compile_dir(directory, quiet=1)  # Otherwise all daemons do it at the same time.
    return directory

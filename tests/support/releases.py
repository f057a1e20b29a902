"""Get the code for both ends of an upgrade. This needs no history, so it also works in a source archive."""

from __future__ import annotations

import compileall
import shutil
import subprocess
from dataclasses import dataclass
from pathlib import Path

from coordinator.common.runtime.build import PACKAGES
from coordinator.core.machine.machine import CLUSTER_VERSION
from tools.dev.environment import ROOT

_VERSION_FILE = "coordinator/core/machine/machine.py"


@dataclass(frozen=True)
class Upgrade:
    """Two directories for PYTHONPATH."""

    old: Path
    new: Path
    new_cluster_version: int


def prepare_upgrade(scratch: Path) -> Upgrade:
    """Return an upgrade from the newest release to this code. Without one, from this code to a higher version of it."""
    scratch.mkdir(exist_ok=True)
    tags = earlier_releases()
    if tags:
        archive = subprocess.check_output(["git", "archive", tags[-1], *PACKAGES], cwd=ROOT)
        subprocess.run(["tar", "x"], input=archive, cwd=scratch, check=True)
        upgrade = Upgrade(old=scratch, new=ROOT, new_cluster_version=CLUSTER_VERSION)
    else:
        upgrade = Upgrade(old=ROOT, new=scratch, new_cluster_version=CLUSTER_VERSION + 1)
        _copy_code(scratch, cluster_version=upgrade.new_cluster_version)
    compileall.compile_dir(scratch, quiet=1)  # Otherwise all daemons do it at the same time.
    return upgrade


def earlier_releases() -> list[str]:
    """Return the tags of the releases that precede the checked-out commit, oldest first."""
    if not (ROOT / ".git").exists() or not shutil.which("git"):
        return []
    command = ["git", "tag", "--list", "v[0-9]*", "--merged=HEAD", "--no-contains=HEAD", "--sort=version:refname"]
    return subprocess.check_output(command, cwd=ROOT, text=True).split()


def _copy_code(directory: Path, *, cluster_version: int) -> None:
    ignored = shutil.ignore_patterns("__pycache__", "node_modules")
    for package in PACKAGES:
        shutil.copytree(ROOT / package, directory / package, ignore=ignored)
    path = directory / _VERSION_FILE
    source = path.read_text()
    line = f"\nCLUSTER_VERSION = {CLUSTER_VERSION}\n"
    assert line in source, f"{_VERSION_FILE} no longer sets the cluster version"
    path.write_text(source.replace(line, f"\nCLUSTER_VERSION = {cluster_version}\n"))

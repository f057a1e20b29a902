"""Get the code for both ends of an upgrade. This needs no history, so it also works in a source archive."""

from __future__ import annotations

import compileall
import shutil
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

from coordinator.common.model.cluster_version import CLUSTER_VERSION
from coordinator.common.runtime.build import PACKAGES
from tools.dev.environment import LOCK_NAME, ROOT, run_uv

PREVIOUS_RELEASE = "29f91828d3a1746a76884f6afed46e33a97fdbe0"
"""The commit of version 0.2.0. Unlike a tag, it is in every clone that has the history."""
_VERSION_FILE = "coordinator/common/model/cluster_version.py"


@dataclass(frozen=True)
class Upgrade:
    """Two directories for PYTHONPATH."""

    old: Path
    new: Path
    new_cluster_version: int


def prepare_upgrade(scratch: Path) -> Upgrade:
    """Return an upgrade from the previous release to this code. Without it, from this code to a higher version."""
    scratch.mkdir(exist_ok=True)
    if has_previous_release():
        extract_previous_release(scratch, *PACKAGES)
        # It has no wheel for our Pythons. With the wheel for 3.13, it falls back to its code in pure Python.
        install_previous_library(scratch, "immutables", "--python-version=3.13", "--only-binary=:all:")
        upgrade = Upgrade(old=scratch, new=ROOT, new_cluster_version=CLUSTER_VERSION)
    else:
        upgrade = Upgrade(old=ROOT, new=scratch, new_cluster_version=CLUSTER_VERSION + 1)
        _copy_code(scratch, cluster_version=upgrade.new_cluster_version)
    compileall.compile_dir(scratch, quiet=1)  # Otherwise all daemons do it at the same time.
    return upgrade


def has_previous_release() -> bool:
    """Return whether this checkout has the history. A source archive and a shallow clone do not."""
    if not (ROOT / ".git").exists() or not shutil.which("git"):
        return False
    return subprocess.run(["git", "cat-file", "-e", PREVIOUS_RELEASE], cwd=ROOT, capture_output=True).returncode == 0


def extract_previous_release(directory: Path, *paths: str) -> None:
    """Write the previous release's files into a directory: those under `paths`, or else all."""
    archive = subprocess.check_output(["git", "archive", PREVIOUS_RELEASE, *paths], cwd=ROOT)
    subprocess.run(["tar", "x"], input=archive, cwd=directory, check=True)


def install_previous_library(directory: Path, name: str, *options: str) -> None:
    """Install a library into a directory, in the version that the previous release has locked. `options` are uv's."""
    lock = subprocess.check_output(["git", "show", f"{PREVIOUS_RELEASE}:{LOCK_NAME}"], cwd=ROOT, text=True)
    (pin,) = (line.split()[0] for line in lock.splitlines() if line.startswith(f"{name}=="))
    install = ["install", f"--python={sys.executable}", "--no-deps", "--compile-bytecode", f"--target={directory}"]
    run_uv(ROOT, [*install, *options, pin], f"installing {pin}")


def _copy_code(directory: Path, *, cluster_version: int) -> None:
    ignored = shutil.ignore_patterns("__pycache__", "node_modules")
    for package in PACKAGES:
        shutil.copytree(ROOT / package, directory / package, ignore=ignored)
    path = directory / _VERSION_FILE
    source = path.read_text()
    line = f"\nCLUSTER_VERSION = {CLUSTER_VERSION}\n"
    assert line in source, f"{_VERSION_FILE} no longer sets the cluster version"
    path.write_text(source.replace(line, f"\nCLUSTER_VERSION = {cluster_version}\n"))

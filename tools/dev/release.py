"""Build the source distribution and the wheel in dist/, and test the wheel. The test needs Linux and micromamba."""

from __future__ import annotations

import argparse
import os
import re
import shutil
import sys
import tempfile
from pathlib import Path

from coordinator import __version__
from tools.dev import run_tests
from tools.dev.environment import ROOT, InstallError, run_uv, source_copy

WHEEL = "COORDINATOR_TESTS_WHEEL"
"""The wheel for the tests marked `release`. Without it, they build one."""


def check_changelog(changelog: str, version: str) -> None:
    """Raise InstallError unless the changelog begins with this version."""
    if re.findall(r"^## (\S+)", changelog, re.MULTILINE)[:1] != [version]:
        raise InstallError(f"the first section of CHANGELOG.md is not {version}; rename it, or change the version")


def build(directory: Path) -> Path:
    """Build the source distribution, and from it the wheel, whose path is returned. Raises InstallError."""
    with source_copy(ROOT) as copy:
        arguments = [f"--python={sys.executable}", f"--out-dir={directory}", copy]
        run_uv(ROOT, arguments, "building the package", "build")
    return next(directory.glob("*.whl"))


def main(arguments: list[str]) -> int:
    """Run `tools/release` and return the exit status. dist/ gets only files that have passed."""
    parser = argparse.ArgumentParser(prog="tools/release", description=__doc__)
    parser.add_argument("--tag", help="fail unless this Git tag names the package's version")
    if (tag := parser.parse_args(arguments).tag) not in (None, f"v{__version__}"):
        parser.error(f"the tag is {tag}, but coordinator/__init__.py has version {__version__}")
    with tempfile.TemporaryDirectory(prefix="coordinator-release-") as scratch:
        try:
            check_changelog((ROOT / "CHANGELOG.md").read_text(encoding="utf-8"), __version__)
            os.environ[WHEEL] = str(build(Path(scratch)))
        except InstallError as error:
            print(f"tools/release: {error}", file=sys.stderr)
            return 1
        if status := run_tests.main(["--tests", "-m", "release", "tests/integration/tools/test_wheel.py"]):
            return status
        (ROOT / "dist").mkdir(exist_ok=True)
        for path in sorted(Path(scratch).glob("fleet_coordinator-*")):
            print(shutil.copy(path, ROOT / "dist"))
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

"""Install OpenClaw from npm, and Node.js from conda-forge, into the cache for `tools/test -m models`."""

from __future__ import annotations

import os
from pathlib import Path

from tools.dev import conda_package
from tools.dev.environment import cache_directory, create_once, run

VERSION = "2026.9.6"
OLDER_VERSION = "2026.9.4"
"""A version that refuses the files which `VERSION` has written."""
NODE = conda_package.CondaPackage("nodejs", "26", "node", accepts_any_version=False)


def directories() -> tuple[str, str]:
    """Return the directories of OpenClaw's versions and of its Node.js, for `sandbox.read_only_paths`."""
    return str(cache_directory() / "npm-openclaw"), str(conda_package.install(NODE).parents[1])


def install(version: str = VERSION) -> dict[str, str]:
    """Install a version, and return the variables that the example needs. Raises InstallError or PackageError."""
    versions, node = map(Path, directories())
    prefix = versions / version
    path = os.pathsep.join((str(node / "bin"), os.environ["PATH"]))

    def create() -> None:
        npm = ["npm", "install", "--global", f"--prefix={prefix}", "--ignore-scripts", f"openclaw@{version}"]
        run(npm, "installing OpenClaw", {"PATH": path})
        # Its first run completes the installation, which is read-only in the sandbox.
        first_run = [str(prefix / "bin/openclaw"), "agent", "--help"]
        run(first_run, "starting OpenClaw", {"PATH": path, "HOME": str(prefix)})

    create_once(prefix, create)
    return {"PATH": path, "CLAW_DIRECTORY": str(versions)}

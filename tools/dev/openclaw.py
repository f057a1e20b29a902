"""Install OpenClaw from npm, and Node.js from conda-forge, into the cache for `tools/test -m models`."""

from __future__ import annotations

import os
from pathlib import Path

from tools.dev import conda_package
from tools.dev.environment import cache_directory, create_once, run

VERSION = "2026.9.6"
NODE = conda_package.CondaPackage("nodejs", "24", "node", accepts_any_version=False)


def directories() -> tuple[str, str]:
    """Return the directories of OpenClaw and its Node.js, for `sandbox.read_only_paths`."""
    return str(cache_directory() / f"npm-openclaw-{VERSION}"), str(conda_package.install(NODE).parents[1])


def search_path() -> str:
    """Return a PATH on which `openclaw` and its Node.js come first. Raises InstallError or PackageError."""
    directory, node = map(Path, directories())
    path = os.pathsep.join((str(directory / "node_modules/.bin"), str(node / "bin"), os.environ["PATH"]))
    install = ["npm", "install", f"--prefix={directory}", "--ignore-scripts", "--no-audit", f"openclaw@{VERSION}"]

    def create() -> None:
        run(install, "installing OpenClaw", {"PATH": path})
        # Its first run completes the installation, which is read-only in the sandbox.
        run(["openclaw", "agent", "--help"], "starting OpenClaw", {"PATH": path, "HOME": str(directory)})

    create_once(directory, create)
    return path

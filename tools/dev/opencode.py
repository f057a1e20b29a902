"""Install OpenCode from npm into the cache for `tools/test -m models`."""

from __future__ import annotations

import os
import platform
from pathlib import Path

from tools.dev import conda_package
from tools.dev.environment import cache_directory, create_once, run
from tools.dev.openclaw import NODE

VERSION = "1.19.6"


def install() -> Path:
    """Return the directory of the `opencode` program. Raises InstallError or PackageError."""
    package = f"opencode-linux-{'arm64' if platform.machine() == 'aarch64' else 'x64'}"
    directory = cache_directory() / f"npm-opencode-{VERSION}"
    path = os.pathsep.join((str(conda_package.install(NODE).parent), os.environ["PATH"]))
    command = ["npm", "install", f"--prefix={directory}", "--ignore-scripts", "--no-audit", f"{package}@{VERSION}"]
    create_once(directory, lambda: run(command, "installing OpenCode", {"PATH": path}))
    return directory / "node_modules" / package / "bin"

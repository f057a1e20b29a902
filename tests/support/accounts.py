"""Run our commands as an unprivileged account, although the installation may be in root's home. Needs root."""

from __future__ import annotations

import os
import shlex
import stat
import subprocess
import sys
from pathlib import Path

from tools.dev.environment import ROOT

ACCOUNT = "nobody"


def can_switch_accounts() -> bool:
    """Return whether this process is root, and may have its own mounts."""
    return sys.platform == "linux" and os.geteuid() == 0 and subprocess.call(["unshare", "--mount", "true"]) == 0


def as_account(directory: Path) -> list[str]:
    """Return the prefix of a command that runs as ACCOUNT in `directory`.

    In that command's own mounts, each closed directory on the way to the code or to `directory` is an open one that
    holds nothing else.
    """
    resolved = [Path(each).resolve() for each in (sys.prefix, sys.base_prefix, ROOT, directory)]
    # The environment names its Python by a path that may lead through a link, such as one of pyenv's.
    needed = dict.fromkeys([*resolved, Path(sys.base_prefix)])
    closed = {parent for path in needed for parent in path.parents if not parent.stat().st_mode & stat.S_IXOTH}
    hidden = [path for path in needed if closed.intersection(path.parents)]
    quoted_by_descriptor = {number: shlex.quote(str(path)) for number, path in enumerate(hidden, 3)}
    lines = ["umask 022"]
    lines += [f"exec {number}<{path}" for number, path in quoted_by_descriptor.items()]
    for parent in closed:
        if not closed.intersection(parent.parents):
            lines.append(f"mount -t tmpfs -o mode=755 open {shlex.quote(str(parent))}")
    for number, path in quoted_by_descriptor.items():
        lines += [f"mkdir -p {path}", f"mount --no-canonicalize --bind /proc/self/fd/{number} {path}"]
    lines.append(f"cd {shlex.quote(str(directory))}")
    lines.append(f'exec setpriv --reuid={ACCOUNT} --regid="$(id -g {ACCOUNT})" --clear-groups "$@"')
    return ["unshare", "--mount", "sh", "-ec", "\n".join(lines), "sh", "env", f"HOME={directory}", "TMPDIR=/tmp"]

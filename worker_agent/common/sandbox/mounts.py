"""Decide which of the machine's files a sandbox sees. Everything here blocks on the file system.

Mounts are made from the shortest path to the longest, so the most specific one wins: a secret inside a visible
directory is covered, and a directory that was asked for inside a covered one is visible again.
"""

from __future__ import annotations

import glob
import os
import sys
import tempfile
from collections.abc import Iterable, Sequence

from coordinator.common.config.sdk import SandboxSettings
from worker_agent.base.process.restrictions.paths import is_within, route

_SYSTEM = ("/usr", "/bin", "/sbin", "/lib", "/lib32", "/lib64")
_ETC = (
    "alternatives",
    "ld.so.cache",
    "localtime",
    "os-release",
    "protocols",
    "services",
    "mime.types",
    "ssl/certs",
    "ssl/cert.pem",
    "ssl/openssl.cnf",
    "ca-certificates/extracted",
    "pki/ca-trust",
    "pki/tls/certs",
    "crypto-policies",
    "fonts",
    "chromium.d",
    "java-*",
    "ImageMagick-*",
    "libreoffice",
    "texmf",
    "R",
)
"""What installed software needs from /etc. The rest can hold credentials, as /etc/ssl/private and /etc/pip.conf do."""
_NOT_SOFTWARE = ("/usr/src", "/usr/local/src", "/usr/local/etc")
"""Directories under /usr that sandboxes cannot see, because container images often keep the app and settings there."""
_PYTHON = ("bin", "lib", "lib64", "include", "pyvenv.cfg")
"""The entries of a Python prefix that sandboxes can see. The prefix itself may be the app's directory."""


class Mounts:
    """The file system of all sandboxes of one worker, without their workspaces."""

    def __init__(self, settings: SandboxSettings, secrets: Sequence[str]) -> None:
        self._memory_bytes_max = settings.memory_bytes_max
        self._secrets = secrets
        wanted = _wanted_paths(settings)
        self._read_only = _outermost(wanted)
        # Only real paths are mounted, so the symbolic links that lead to them must be created again.
        links = {entry for path in wanted for entry in route(path) if os.path.islink(entry)}
        self._links = {link: os.readlink(link) for link in sorted(links) if not self.includes(link)}

    def includes(self, path: str) -> bool:
        """Return whether a path is within a read-only mount."""
        return any(is_within(path, top) for top in self._read_only)

    def options(self) -> list[str]:
        """Return bubblewrap's options. Call it for each sandbox, because a secret may have been created meanwhile."""
        # These files take memory, so leave room for the programs.
        options = ["--size", str(self._memory_bytes_max // 2), "--tmpfs", "/tmp"]
        options += ["--size", str(self._memory_bytes_max // 4), "--tmpfs", "/dev/shm"]
        options += ["--symlink", "/tmp", "/var/tmp"]

        # Under `AppTester`, the temporary directory holds other users' workspaces.
        hidden = [*self._secrets, *_NOT_SOFTWARE, os.path.realpath(tempfile.gettempdir())]
        paths = {*self._read_only, *filter(os.path.exists, hidden)}
        mounted: list[str] = []
        covered: list[str] = []
        for path in sorted(paths, key=len):
            enclosing = [top for top in mounted if is_within(path, top)]
            is_visible = bool(enclosing) and enclosing[-1] not in covered
            if path not in hidden:
                options += ["--ro-bind-try", path, path]
                mounted.append(path)
            elif is_visible:
                options += _cover(path)
                mounted.append(path)
                covered.append(path)
        for link, target in self._links.items():
            options += ["--symlink", target, link]

        # This comes last, because mount points had to be created inside these directories.
        for directory in filter(os.path.isdir, covered):
            options += ["--remount-ro", directory]
        options += ["--remount-ro", "/dev"]
        if os.geteuid() == 0:
            # Root owns the entries of /proc, and a change of their modes would apply to the whole machine.
            options += ["--remount-ro", "/proc"]
        return options


def _wanted_paths(settings: SandboxSettings) -> list[str]:
    """Return the system's software, this Python and the operator's paths, as far as they exist."""
    paths = list(_SYSTEM)
    for pattern in _ETC:
        paths += glob.glob(f"/etc/{pattern}")
    paths.append(sys.executable)
    real_prefix = os.path.dirname(os.path.dirname(os.path.realpath(sys.executable)))
    for prefix in (sys.prefix, sys.base_prefix, real_prefix):
        paths += [os.path.join(prefix, name) for name in _PYTHON]
    paths += [os.path.abspath(os.path.expanduser(path)) for path in settings.read_only_paths]
    return [path for path in paths if os.path.exists(path)]


def _outermost(paths: Iterable[str]) -> list[str]:
    """Resolve symbolic links in `paths`, and drop each path that mounting another one already makes visible."""
    real_paths = {os.path.realpath(path) for path in paths}
    tops: list[str] = []
    for path in sorted(real_paths, key=len):
        if not any(_shows(top, path) for top in tops):
            tops.append(path)
    return tops


def _shows(top: str, path: str) -> bool:
    """Return whether mounting `top` makes `path` visible in the sandbox.

    For example, mounting /usr does not expose /usr/src/venv, because /usr/src is hidden.
    """
    has_cover_between = any(is_within(path, cover) and not is_within(top, cover) for cover in _NOT_SOFTWARE)
    return is_within(path, top) and not has_cover_between


def _cover(path: str) -> list[str]:
    """Return the options that hide a path behind something empty."""
    if os.path.isdir(path):
        return ["--tmpfs", path]
    return ["--ro-bind", os.devnull, path]

"""Identify the installed code, because many commits share one version number.

The build id is a hash of the source files. Unlike a commit's id, it needs no Git when the package is built, is the same
for a checkout and its wheel, and changes with a local edit.
"""

import hashlib
import os
from collections.abc import Callable
from functools import cache, partial
from pathlib import Path

import click

import coordinator

PACKAGES = ("coordinator", "worker_agent")
SUFFIXES = (".py", ".ps1", ".html", ".css", ".js")
ID_LENGTH = 8
READ_BYTES = 65_536


def build_id(root: Path) -> str:
    """Hash the source files of the packages in a directory."""
    paths = {}
    for package in PACKAGES:
        for directory, subdirectories, names in os.walk(root / package):
            # Somebody may have built the example front ends in a checkout.
            subdirectories[:] = set(subdirectories) - {"__pycache__", "node_modules"}
            prefix = Path(directory).relative_to(root).as_posix()
            for name in names:
                if name.endswith(SUFFIXES) and not name.startswith("."):
                    paths[f"{prefix}/{name}"] = os.path.join(directory, name)
    digest = hashlib.sha256()
    for name, path in sorted(paths.items()):
        content = _read(path)
        if b"\r" in content:  # Git converts line ends on Windows.
            content = content.replace(b"\r\n", b"\n")
        digest.update(name.encode() + b"\0" + content + b"\0")
    return digest.hexdigest()[:ID_LENGTH]


def _read(path: str) -> bytes:
    """Read a file with as few system calls as possible. Every daemon reads two thousand when it starts."""
    descriptor = os.open(path, os.O_RDONLY | getattr(os, "O_BINARY", 0))
    try:
        return b"".join(iter(partial(os.read, descriptor, READ_BYTES), b""))
    finally:
        os.close(descriptor)


@cache
def build_version() -> str:
    """Return the version with the build id, such as "1.2.0+5d41402a".

    The first call reads the files. A daemon makes it when it starts, before an upgrade can replace them.
    """
    root = Path(coordinator.__file__).parents[1]
    return f"{coordinator.__version__}+{build_id(root)}"


def version_option(program: str) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Declare --version. Click's own option would need the build id at every start of the program."""

    def show(context: click.Context, _parameter: click.Parameter, is_given: bool) -> None:
        if is_given and not context.resilient_parsing:
            click.echo(f"{program}, version {build_version()}")
            context.exit()

    return click.option(
        "--version",
        is_flag=True,
        is_eager=True,
        expose_value=False,
        callback=show,
        help="Show the version and build id, and exit.",
    )

"""Report a missing optional dependency, or an untested version of one, in one line."""

from __future__ import annotations

import shlex
import socket
import sys
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from importlib.util import find_spec

from coordinator.common.model.errors import ConfigError

_WORKER_MODULES = (
    *("ag_ui", "anydoc", "chardet", "genai_prices", "jsonschema_rs"),
    *("markdownify", "mcp_types", "pathspec", "PIL"),
)
EXTRA_MODULES = {
    "worker": _WORKER_MODULES,
    "server": (*_WORKER_MODULES, "apprise", "jinja2", "numpy", "plotly", "watchfiles"),
}


def check_extra(extra: str, feature: str, *, modules: Collection[str] = ()) -> None:
    """Raise ConfigError unless an extra is installed, so that a daemon fails at startup and not at a later import.

    Args:
        modules: Those of the extra's modules that the feature needs. By default, all.
    """
    missing = [name for name in modules or EXTRA_MODULES[extra] if find_spec(name) is None]
    if missing:
        with requires_extra(extra, feature):
            raise ImportError(f"no module named {missing[0]!r}")


@contextmanager
def requires_extra(extra: str, feature: str) -> Iterator[None]:
    """Turn an ImportError in the block into a ConfigError that gives the command to install `extra`."""
    try:
        yield
    except ImportError as error:
        raise ConfigError([f"{feature} needs the {extra} extra ({error}); {install_advice(extra)}"]) from None


@contextmanager
def requires_framework(extra: str, feature: str) -> Iterator[None]:
    """Like `requires_extra`, but first raise ConfigError for a version that is outside the extra's bounds.

    An adapter depends on its framework's internals. pip only warns if a later upgrade breaks the bounds.
    """
    with requires_extra(extra, feature):
        untested = _untested_versions(extra)
        if untested:
            found = ", ".join(untested.values())
            wanted = " ".join(map(shlex.quote, untested))
            raise ConfigError([f"{feature} is not tested with {found}; {pip_advice(wanted)}"])
        yield


def _untested_versions(extra: str) -> dict[str, str]:
    """Return the installed name and version for each unmet requirement of an extra on a framework.

    Those are the one that the extra is named after, and all that have an upper bound.
    """
    from importlib import metadata  # These are slow, and every command imports this module.

    from packaging.requirements import Requirement

    try:
        lines = metadata.requires("fleet-coordinator") or []
    except metadata.PackageNotFoundError:  # A checkout that is not installed has no list of its requirements.
        return {}
    untested = {}
    for requirement in [Requirement(line) for line in lines if f'extra == "{extra}"' in line]:
        has_upper_bound = any(each.operator == "<" for each in requirement.specifier)
        if not has_upper_bound and requirement.name != extra:
            continue
        version = metadata.version(requirement.name)
        if not requirement.specifier.contains(version, prereleases=True):
            untested[f"{requirement.name}{requirement.specifier}"] = f"{requirement.name} {version}"
    return untested


def install_advice(extra: str) -> str:
    """Say how to add an extra to this installation.

    The command names this Python. The user's `pip` may belong to an environment without the package, where it would
    fetch whatever an index has under our name. The machine is named because a task's error is read on another one.
    """
    advice = pip_advice(f"'fleet-coordinator[{extra}]'")
    return f"on {socket.gethostname()}, {advice}"


def pip_advice(arguments: str) -> str:
    """Give the command that installs something into this Python. `arguments` are quoted for a shell."""
    return f"run `pip --python {shlex.quote(sys.executable)} install {arguments}`"

"""Report a missing optional dependency in one line."""

from __future__ import annotations

import shlex
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.util import find_spec

from coordinator.common.model.errors import ConfigError

_WORKER_MODULES = (
    "ag_ui",
    "aiohttp",
    "consul",
    "genai_prices",
    "grpc_health",
    "grpc_reflection",
    "jsonschema_rs",
    "mcp_types",
)
EXTRA_MODULES = {
    "worker": _WORKER_MODULES,
    "server": (*_WORKER_MODULES, "apprise", "jinja2", "numpy", "plotly", "watchfiles"),
}


def check_extra(extra: str, feature: str) -> None:
    """Raise ConfigError unless an extra is installed, so that a daemon fails at startup and not at a later import."""
    with requires_extra(extra, feature):
        if missing := [name for name in EXTRA_MODULES[extra] if find_spec(name) is None]:
            raise ImportError(f"no module named {missing[0]!r}")


@contextmanager
def requires_extra(extra: str, feature: str) -> Iterator[None]:
    """Turn an ImportError in the block into a ConfigError that gives the command to install `extra`."""
    try:
        yield
    except ImportError as error:
        raise ConfigError([f"{feature} needs the {extra} extra ({error}); {install_advice(extra)}"]) from None


def install_advice(extra: str) -> str:
    """Say how to add an extra to this installation.

    The command names this Python. The user's `pip` may belong to an environment without the package, where it would
    fetch whatever an index has under our name.
    """
    return f"run `pip --python {shlex.quote(sys.executable)} install 'fleet-coordinator[{extra}]'`"

"""Report a missing optional dependency in one line."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from coordinator.common.model.errors import ConfigError


@contextmanager
def requires_extra(extra: str, feature: str) -> Iterator[None]:
    """Turn an ImportError in the block into a ConfigError that gives the command to install `extra`."""
    try:
        yield
    except ImportError as error:
        raise ConfigError([f"{feature} needs the {extra} extra ({error}); {install_advice(extra)}"]) from None


def install_advice(extra: str) -> str:
    """Say how to install an extra."""
    return f"run `pip install 'fleet-coordinator[{extra}]'`"

"""Journals name our classes, so each keeps the name under which it was first stored, wherever it lives now."""

from __future__ import annotations

from importlib import import_module

import pytest

from tools.dev.environment import ROOT
from worker_agent.runtime.values.stored_classes import class_name, look_up

NAMES = sorted({name for path in ROOT.glob("tests/data/frozen/*/classes.txt") for name in path.read_text().split()})


@pytest.fixture(scope="module", autouse=True)
def _public_classes() -> None:
    """Only loaded classes are found, and an app has loaded those that it uses."""
    for package in ("coordinator.client", "worker_agent", "worker_agent.channels", "worker_agent.webhooks"):
        module = import_module(package)
        for name in module.__all__:
            getattr(module, name)


def test_every_released_class_is_found_and_stored_under_its_first_name() -> None:
    """After moving one, add its module to `_STORED_PACKAGES`."""
    found = {name: look_up(name) for name in NAMES}

    assert "coordinator.features.tasks.history:Step" in found
    assert [name for name, kind in found.items() if kind is None or class_name(kind) != name] == []

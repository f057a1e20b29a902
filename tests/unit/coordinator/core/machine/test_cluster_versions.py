"""The commands of a cluster version never change, so a master can be rolled back until the version is raised."""

from __future__ import annotations

import tomllib

import pytest

from coordinator.api.v1.command_pb2 import Barrier, Command
from coordinator.core.machine import machine
from coordinator.core.machine.machine import handlers, refusal_if_disabled, supported_version
from tests.support.drivers.machine import MachineDriver
from tools.dev.environment import ROOT

FROZEN = "tests/data/raft_commands.toml"


def test_each_version_has_its_frozen_commands() -> None:
    """No command is added to a version, moved or removed."""
    lists = tomllib.loads((ROOT / FROZEN).read_text())
    frozen = {int(version): set(operations) for version, operations in lists.items()}
    registered: dict[int, set[str]] = {version: set() for version in range(1, supported_version() + 1)}
    for operation, (version, _) in handlers().items():
        assert version <= supported_version(), f"{operation} needs version {version}; raise CLUSTER_VERSION"
        registered[version].add(operation)

    new_version = max(frozen) + 1
    for version in sorted({*frozen, *registered}):
        assert registered.get(version) == frozen.get(version), (
            f"the commands of cluster version {version} differ from {FROZEN}. Do not edit a list there: an older "
            "master exits at a command that it does not know, and existing logs need every old handler. "
            f"Register new commands with `handlers={{..., {new_version}: {{NAME: handler}}}}`, "
            f"raise CLUSTER_VERSION, and append `{new_version} = [NAME]` to that file."
        )


def test_a_command_of_a_later_version_waits_for_that_version(monkeypatch: pytest.MonkeyPatch) -> None:
    """It is neither proposed nor applied until the cluster version has risen."""
    _, barrier = handlers()["barrier"]
    next_release = {**handlers(), "barrier": (2, barrier)}
    monkeypatch.setattr(machine, "handlers", lambda: next_release)
    monkeypatch.setattr(machine, "CLUSTER_VERSION", 2)
    command = Command(barrier=Barrier())
    driver = MachineDriver()
    assert "needs cluster version 2" in str(refusal_if_disabled(command, 1))
    assert "needs cluster version 2" in driver.refuse(barrier={}).message

    driver.accept(set_cluster_version={"version": 2})
    assert refusal_if_disabled(command, 2) is None
    driver.accept(barrier={})

"""The commands of a cluster version never change, so a master can be rolled back until the version is raised."""

from __future__ import annotations

import tomllib

import pytest

from coordinator.api.v1.command_pb2 import Command, ResetWatermark, SetNodeSlow
from coordinator.api.v1.keys_pb2 import AddSecretsKey
from coordinator.core.machine.machine import handlers, refusal_if_disabled, supported_version, version_to_propose
from tests.support.drivers.machine import MachineDriver
from tools.dev.environment import ROOT

FROZEN = "tests/data/raft_commands.toml"
MARK = SetNodeSlow(node_id="w1", incarnation="1", is_slow=True)


def test_each_version_has_its_frozen_commands() -> None:
    """No command is added to a version, moved or removed."""
    lists = tomllib.loads((ROOT / FROZEN).read_text())
    frozen = {int(version): set(operations) for version, operations in lists.items()}
    registered: dict[int, set[str]] = {version: set() for version in range(1, supported_version() + 1)}
    for operation in handlers():
        registered[version_to_propose(operation)].add(operation)

    new_version = max(frozen) + 1
    for version in sorted({*frozen, *registered}):
        assert registered.get(version) == frozen.get(version), (
            f"the commands of cluster version {version} differ from {FROZEN}. Do not edit a list there: an older "
            "master exits at a command that it does not know, and existing logs need every old handler. "
            f"Register new commands with `handlers={{..., {new_version}: {{NAME: handler}}}}`, "
            f"and append `{new_version} = [NAME]` to that file."
        )


@pytest.mark.parametrize(
    "command",
    [Command(set_node_slow=MARK), Command(reset_watermark=ResetWatermark()), Command(add_secrets_key=AddSecretsKey())],
)
def test_a_command_that_some_masters_of_version_2_lack_waits_for_version_3(command: Command) -> None:
    """In the log, it would stop such a master at every start."""
    assert "needs cluster version 3" in str(refusal_if_disabled(command, 2))
    assert refusal_if_disabled(command, 3) is None


@pytest.mark.parametrize("version", [1, 2])
def test_a_slow_mark_in_an_older_log_applies_and_can_be_cleared(version: int) -> None:
    """The masters that wrote the log have applied it, so a refusal would diverge."""
    driver = MachineDriver()
    driver.bootstrap()
    driver.accept(set_cluster_version={"version": version})
    driver.add_worker("w1")
    driver.accept(set_node_slow=MARK)
    assert driver.state.nodes["w1"].is_slow

    clear = SetNodeSlow(node_id="w1", incarnation="1", is_slow=False)
    assert refusal_if_disabled(Command(set_node_slow=clear), version) is None


def test_the_commands_of_version_3_still_apply_in_older_logs() -> None:
    """A replay that refused them would lose a key of users' secrets, for example."""
    first_versions = {"add_secrets_key": 2, "reset_watermark": 1, "set_node_slow": 1}
    assert {name: handlers()[name][0] for name in first_versions} == first_versions

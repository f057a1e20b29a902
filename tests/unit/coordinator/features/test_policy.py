"""How applied tables are read, stored, compared and combined with a file."""

import pytest

from coordinator.api.v1.policy_pb2 import AppliedPolicy
from coordinator.common.config.sections.backup import BackupSettings
from coordinator.common.config.sections.scaling import PoolScalingSettings, ScalingSettings
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import ConfigError
from coordinator.core.machine.snapshot import decode_snapshot, encode_snapshot
from coordinator.features.policy.difference import OptionChange, TableChange, compare
from coordinator.features.policy.machine import effective_config, stored_policy
from coordinator.features.policy.model import Policy, parse_policy
from tests.support.drivers.machine import MachineDriver

DESTINATION = '[backup]\nurl = "s3://key:secret@backups"\nrecipients = ["ssh-ed25519 AAAA"]\n'
RULE = '[scaling.pools.gpt.rules.slow]\nwhen = "wait_time > 2s"\n'


def policy(text: str) -> Policy:
    return parse_policy(text, "policy.toml")


@pytest.fixture
def driver() -> MachineDriver:
    driver = MachineDriver()
    driver.bootstrap()
    return driver


def test_a_file_governs_only_the_tables_that_were_never_applied(driver: MachineDriver) -> None:
    """After a snapshot, an applied table replaces the file's whole, and a removed one stays removed."""
    pools = tuple(PoolScalingSettings(name, instances_max=5) for name in ("gpt", "kept", "removed"))
    in_file = ClusterConfig(scaling=ScalingSettings(pools), backup=BackupSettings(url="/backups", keep=30))
    applied = policy(RULE + "[backup]\nkeep = 2").updated(Policy({"removed": None}))
    driver.accept(set_policy=applied.to_proto(revision=1))
    state = decode_snapshot(encode_snapshot(driver.state))

    config = effective_config(in_file, state)
    assert config.scaling.pools == (applied.pools["gpt"], in_file.scaling.pool("kept"))
    assert config.backup == BackupSettings(url="/backups", keep=2)


def test_the_second_of_two_concurrent_changes_is_refused(driver: MachineDriver) -> None:
    """It would otherwise undo the first one's tables."""
    driver.accept(set_policy=policy(RULE).to_proto(revision=1))
    assert "meanwhile" in driver.refuse(set_policy=policy("[backup]\nkeep = 2").to_proto(revision=1)).message


def test_a_destination_is_not_policy() -> None:
    """It is never stored, and does not by itself reset the schedule."""
    assert policy(DESTINATION) == Policy()
    assert policy(DESTINATION + "keep = 2").to_toml() == "[backup]\ninterval_s = 86400.0\nkeep = 2"


@pytest.mark.parametrize("text", ["[scalling.pools.gpt]", "backup = 3", "scaling.pools.gpt.instances_min = 101", "["])
def test_an_invalid_file_is_refused(text: str) -> None:
    """The error names the line."""
    with pytest.raises(ConfigError, match=r"policy\.toml:1: "):
        policy(text)


def test_options_of_another_release_are_reported_and_ignored(driver: MachineDriver) -> None:
    """A stored table cannot be edited while the masters are down, so it must never stop them."""
    text = '[scaling.pools.gpt]\ninstances_max = 3\nnovel = 1\nrules.slow.when = "novel_metric > 2"'
    driver.accept(set_policy=AppliedPolicy(revision=1, toml=text))
    stored = stored_policy(driver.state)
    assert stored.policy.pools == {"gpt": PoolScalingSettings("gpt", instances_max=3)}
    assert len(stored.problems) == 2


def test_the_difference_has_only_what_changes() -> None:
    """An omitted option returns to its default, and spelling out a default is no change."""
    before = policy(RULE + "for_s = 5\n[scaling.pools.same]")
    after = policy(RULE + "[scaling.pools.same]\nwindow_s = 60")
    change = OptionChange("rules.slow.for_s", before="5", after="120")
    assert compare(before, after) == [TableChange("[scaling.pools.gpt]", "changed", [change])]

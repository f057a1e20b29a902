"""Assign tests to the two tiers.

`tools/test` runs the default tier: every feature on embedded defaults, with nothing but Python. `tools/test --all` adds
the tests marked `full`, either with `@pytest.mark.full` or by the rules here. Plain pytest runs both tiers.
"""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Iterable
from fnmatch import fnmatchcase

import pytest

DEFAULT_SEEDS = 8
"""A test with a `seed` parameter runs only this many seeds in the default tier."""

EXTERNAL_FIXTURES = {
    "chromium_binary",
    "consul_binary",
    "postgres_binary",
    "faketime",
    "kubernetes_api",
    "rabbitmq_binary",
    "redis_binary",
}
"""Fixtures that download a program."""

FULL_TIER = (
    # These need root, mounts or strace.
    "*::test_a_full_disk_stops_one_master_*",
    "*::test_a_full_disk_refuses_writes_and_is_used_again",
    "*::test_a_real_disk_that_is_full",
    "*::test_leases_count_the_time_that_the_machine_slept",
    "*::test_restart_on_a_full_disk",
    "*/test_commit_power.py::*",
    "*/test_full_worker.py::*",
    "*/test_store_power.py::*",
    # Long fault injection on real processes. The simulations and `clusterctl dev --check` cover the default tier.
    "tests/integration/test_*chaos*.py::*",
    "tests/integration/test_hostile_ports.py::*",
    "tests/integration/test_old_disk.py::*",
    "tests/integration/test_raft_kill.py::*",
    "tests/integration/test_scrub.py::*",
    "tests/integration/test_snapshot_install.py::*",
    # Slow variants of features that keep another real-process or simulated test in the default tier.
    "*/test_shard_recovery.py::test_a_newer_copy_*",
    "*/test_shard_recovery.py::test_an_unlimited_wait_*",
    "*/test_shard_recovery.py::test_discarding_*",
    "*::test_recover_lost_shards_from_a_backup",
    "*::test_restore_keeps_newer_data_on_a_surviving_worker",
    "*::test_the_newest_launch_wins_and_its_output_is_followed",
    "*::test_a_move_is_seen_slowed_down_and_rolled_back",
    "*::test_users_cut_a_shard_and_join_it_again",
    "*::test_a_majority_of_lost_disks_elects_nobody",
    "*::test_join_goes_on_after_a_kill_and_takes_a_drain_back",
    "tests/sim/test_cron_seeds.py::test_*long_*_accounted_for",
    # These test the simulators rather than the product.
    "tests/sim/*::test_a_seed_decides_everything",
    "tests/sim/*::test_the_seeds_reach_what_they_are_for",
    "tests/sim/*::test_without_it_a_seed_fails",
    # Exhaustive crash-point sweeps.
    "tests/sim/*::test_a_step_is_cut",
    "tests/sim/*::test_another_move_is_cut",
)
"""Glob patterns for `path::function`. Find candidates with `tools/test --durations 30`."""

WINDOWS_TIER = (
    "tests/windows",
    # Portable tests of code that renames, locks and deletes files.
    "tests/unit/coordinator/raft/test_journal.py",
    "tests/unit/coordinator/raft/test_snapshot.py",
    "tests/unit/coordinator/test_backup_file.py",
    "tests/unit/worker_agent/storage/test_commit_loop.py",
    "tests/unit/worker_agent/storage/test_store.py",
    "tests/unit/worker_agent/storage/test_store_copy.py",
)
"""What `tools/test -m windows` runs. Many other test modules cannot be imported on Windows."""


def mark_full_tier(items: Iterable[pytest.Item]) -> None:
    """Add the `full` marker to each test that the rules exclude from the default tier."""
    seeds: defaultdict[str, dict[object, int]] = defaultdict(dict)
    for item in items:
        name = item.nodeid.partition("[")[0]
        seed = item.callspec.params.get("seed") if hasattr(item, "callspec") else None
        seed_index = seeds[name].setdefault(seed, len(seeds[name]))
        if (
            seed_index >= DEFAULT_SEEDS
            or EXTERNAL_FIXTURES.intersection(getattr(item, "fixturenames", ()))
            or any(fnmatchcase(name, pattern) for pattern in FULL_TIER)
        ):
            item.add_marker("full")


def mark_windows_tier(items: Iterable[pytest.Item]) -> None:
    """On Windows, add the `windows` marker to the tests of WINDOWS_TIER."""
    for item in items:
        if os.name == "nt" and item.nodeid.startswith(WINDOWS_TIER) and not item.get_closest_marker("full"):
            item.add_marker("windows")

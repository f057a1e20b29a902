"""Assign tests to the two tiers.

`tools/test` runs the default tier: every feature on embedded defaults, with nothing but Python. `tools/test --all` adds
the tests marked `full`, either with `@pytest.mark.full` or by the rules here. Plain pytest runs both tiers.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from fnmatch import fnmatchcase

import pytest

DEFAULT_SEEDS = 8
"""A test with a `seed` parameter runs only this many seeds in the default tier."""

EXTERNAL_FIXTURES = {"consul_binary", "faketime", "rabbitmq_binary", "redis_binary"}
"""Fixtures that download a program."""

FULL_TIER = (
    # These need root, mounts or strace.
    "*::test_a_full_disk_stops_one_master_*",
    "*::test_a_full_disk_refuses_writes_and_is_used_again",
    "*::test_a_real_disk_that_is_full",
    "*::test_leases_count_the_time_that_the_machine_slept",
    "*/test_full_worker.py::*",
    "*/test_store_power.py::*",
    # Long fault injection on real processes. The simulations and `clusterctl dev --check` cover the default tier.
    "tests/integration/test_*chaos*.py::*",
    "tests/integration/test_hostile_ports.py::*",
    "tests/integration/test_old_disk.py::*",
    "tests/integration/test_raft_kill.py::*",
    "tests/integration/test_scrub.py::*",
    "tests/integration/test_snapshot_install.py::*",
    # These test the simulators rather than the product.
    "tests/sim/*::test_a_seed_decides_everything",
    "tests/sim/*::test_the_seeds_reach_what_they_are_for",
    "tests/sim/*::test_without_it_a_seed_fails",
    # Exhaustive crash-point sweeps.
    "tests/sim/*::test_a_step_is_cut",
    "tests/sim/*::test_another_move_is_cut",
)
"""Glob patterns for `path::function`. Find candidates with `tools/test --durations 30`."""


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

"""How much of a machine's memory its handlers and sandboxes get."""

import pytest

from worker_agent.base.process.cgroup_limits import memory_for_app


@pytest.mark.parametrize(("machine_mb", "app_mb"), [(600, 400), (2048, 1365), (4096, 3174), (65_536, 58_470)])
def test_the_daemons_keep_a_reserve(machine_mb: int, app_mb: int) -> None:
    assert memory_for_app(machine_mb << 20) >> 20 == app_mb

"""How many workers `clusterctl serve` runs, and what each gets of the machine."""

from pathlib import Path

import psutil
import pytest

from coordinator.apps.serve.roster import default_worker_count, resized
from coordinator.common.config.machine_share import MachineShare
from coordinator.common.config.settings import WorkerSettings
from coordinator.common.runtime.cgroups import usable_cores
from worker_agent.base.process.cgroup_limits import divide_limits, read_limits


@pytest.mark.parametrize(
    ("cores", "memory_gib", "count"), [(0.5, 0.5, 1), (5, 16, 1), (6, 16, 2), (16, 64, 4), (64, 2, 2), (256, 512, 24)]
)
def test_the_default_follows_the_cores(cores: float, memory_gib: float, count: int) -> None:
    """A container that may use many cores but little memory gets few workers."""
    assert default_worker_count(cores, memory_gib * 2**30) == count


def test_no_change_of_size_forgets_a_worker() -> None:
    """One that retires keeps its ports, even if the machine grows again meanwhile."""
    three = resized([], 3, "w1")
    assert resized(three, 3, "w1") == three
    again = resized(resized(three, 2, "w1"), 3, "w1")
    assert [(each.port_offset, each.is_retiring) for each in again] == [(1, False), (3, False), (2, True)]
    assert {each.id for each in three} < {each.id for each in again}


def test_a_further_worker_has_the_settings_of_the_first() -> None:
    """Only its fixed ports differ, and not that of the gateway."""
    first = WorkerSettings(id="w1", slots=7, grpc_address="a:7301", grpc_bind="[::]:7301", gateway_address="a:7501")
    share = MachineShare("w1", port_offset=2, worker_count=3, gateway_descriptors=[9])
    assert MachineShare.decode(share.encode()).settings("w3", first) == WorkerSettings(
        id="w3", slots=7, grpc_address="a:7303", grpc_bind="[::]:7303", gateway_address="a:7501"
    )


def test_the_workers_divide_the_machine(tmp_path: Path) -> None:
    """Each sizes its processes and slots for its own part."""
    cores = usable_cores(read_limits(tmp_path))
    divide_limits(2)
    try:
        assert read_limits(tmp_path) == (cores / 2, psutil.virtual_memory().total // 2)
    finally:
        divide_limits(1)

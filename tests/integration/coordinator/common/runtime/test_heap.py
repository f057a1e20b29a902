"""The garbage collection policy. Collectors differ, so run this on each Python, and on 3.14 before and after 3.14.5."""

import subprocess
import sys

import pytest

from coordinator.common.runtime.heap import YOUNG_OBJECTS
from tests.integration.coordinator.common.runtime import heap_probe
from tests.support.waiting import WAIT_S
from tools.dev.environment import ROOT


def probe(name: str) -> float:
    command = [sys.executable, "-m", heap_probe.__name__, name]
    return float(subprocess.check_output(command, cwd=ROOT, timeout=WAIT_S))


def test_pythons_own_collections_visit_no_old_objects() -> None:
    assert probe("old_cycles_visited") == 0


def test_young_cycles_need_no_full_collection() -> None:
    assert probe("young_cycles_left") < 5 * YOUNG_OBJECTS


@pytest.mark.full
@pytest.mark.parametrize("load", ["small_objects", "large_buffers"])
def test_memory_stays_level_in_a_process_that_is_never_quiet(load: str) -> None:
    """Without full collections, the ratio is 2.5. With resident memory as the only measure, it is 1.8."""
    assert probe(load) < 1.2


def test_a_steady_load_without_cycles_is_never_paused() -> None:
    assert probe("busy") == 0


def test_a_quiet_process_collects_once_after_much_work() -> None:
    assert probe("quiet") == 1


def test_a_leader_is_never_quiet() -> None:
    assert probe("quiet_leader") == 0


def test_the_policy_goes_on_without_file_descriptors() -> None:
    assert probe("without_descriptors") == 1

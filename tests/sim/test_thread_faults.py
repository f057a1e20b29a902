"""Run rewinds, summaries and the withdrawal of approvals through the faults of test_task_faults.py.

tasks/threads.py has the invariants.

    SIM_SEED=4711 tools/test tests/sim/test_thread_faults.py -k test_seed    reproduce one seed
    tools/test --tests -m campaign tests/sim/test_thread_faults.py           all seeds, and SIM_SEEDS more
"""

from __future__ import annotations

from collections import Counter

import pytest

from tests.sim.seeds import SeedFailed, of_the_suite, reproduce, run_campaign
from tests.sim.tasks.threads import ThreadWorld

LOG_LINES_SHOWN = 40


def run_seed(seed: int) -> ThreadWorld:
    world = ThreadWorld(seed, outputs_per_step=1)
    try:
        with world.running():
            world.play()
    except Exception as error:
        lines = [f"seed {seed} at {world.now_s:.4f} s: {error!r}", *world.log[-LOG_LINES_SHOWN:]]
        raise SeedFailed("\n".join([*lines, reproduce(seed, "tests/sim/test_thread_faults.py")])) from error
    return world


@pytest.mark.parametrize("seed", of_the_suite())
def test_seed(seed: int) -> None:
    """Under random faults a history has each visible message once, and either an answer or a message wins."""
    run_seed(seed)


@pytest.mark.campaign
@pytest.mark.timeout(3600)
def test_campaign(capsys: pytest.CaptureFixture[str]) -> None:
    """Further seeds pass too."""
    run_campaign(run_seed, 500, capsys)


@pytest.mark.campaign
def test_the_races_happen() -> None:
    """Otherwise the seeds would prove little."""
    seen = sum((run_seed(seed).oracle.seen for seed in range(20)), Counter[str]())
    assert seen["summary written"] > seen["summary"] > 0, "no summary was overtaken by a rewind"
    assert all(seen[each] for each in ("rewind", "reset", "withdrawn", "late answer", "late event"))

"""The autoscaler sizes a pool for the memory of its residents, which use no slots."""

from typing import Any

import pytest

from tests.support.drivers.scaled_pool import ScaledPool

pytestmark = pytest.mark.parametrize("policy", ["tracking", "rules"])


def test_a_pool_grows_for_waiting_residents_and_shrinks_only_once_they_sleep(policy: Any) -> None:
    pool, idle = ScaledPool(0, instances_min=0, policy=policy), {"cpu_percent": 1.0}
    pool.run(10, 0, residents_waiting=5)
    pool.run(120, 0, residents_waiting=3, resident_instances=2.5, **idle)
    pool.run(3_600, 0, resident_instances=2.5, **idle)
    assert [each[1:] for each in pool.changes] == [(1, "residents"), (3, "residents")]
    pool.run(3_600, 0, resident_instances=0.5, **idle)
    assert pool.scale.desired == 1
    pool.run(3_600, 0, **idle)
    assert pool.scale.desired == 0


def test_residents_that_fit_nowhere_keep_only_one_instance(policy: Any) -> None:
    (pool := ScaledPool(0, instances_min=0, policy=policy)).run(7_200, 0, residents_waiting=50, resident_instances=0)
    assert [each[1] for each in pool.changes] == [1]

"""Counting schedules page by page, while the shards change."""

from __future__ import annotations

import pytest

from coordinator.api.v1.schedule_pb2 import CountSchedulesRequest, CountSchedulesResponse, ScheduleCount, ScheduleKey
from coordinator.apps.schedules.counts import count_schedules
from coordinator.common.model.keys import HASH_SPACE

HASHES = {"ann": 70, "bob": 10, "cat": 80, "dan": 20}
ONE_SHARD = [HASH_SPACE - 1]
TWO_SHARDS = [50, HASH_SPACE - 1]


@pytest.mark.parametrize("pages_before", range(1, 5))
@pytest.mark.parametrize(("before", "after"), [(ONE_SHARD, TWO_SHARDS), (TWO_SHARDS, ONE_SHARD)])
async def test_a_split_or_merge_counts_each_schedule_once(
    before: list[int], after: list[int], pages_before: int
) -> None:
    """Each page has one schedule, and the shards change after any of them."""
    layouts = iter([before] * pages_before)

    async def read_page(request: CountSchedulesRequest) -> CountSchedulesResponse:
        last_hash = min(each for each in next(layouts, after) if each >= request.first_hash)
        for user, place in HASHES.items():
            if user > request.after.user and request.first_hash <= place <= last_hash:
                counts = [ScheduleCount(task="brief", count=1)]
                return CountSchedulesResponse(counts=counts, last_hash=last_hash, next=ScheduleKey(user=user))
        return CountSchedulesResponse(last_hash=last_hash)

    (total,) = await count_schedules(read_page, ["brief"])
    assert total.count == len(HASHES)

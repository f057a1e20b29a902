"""Count the schedules that name certain tasks. No index has a schedule's task, so this reads those of all users."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterable
from copy import copy
from functools import partial

from coordinator.api.v1.catalog_pb2 import Catalog
from coordinator.api.v1.schedule_pb2 import CountSchedulesRequest, CountSchedulesResponse, ScheduleCount
from coordinator.common.model.keys import HASH_SPACE

PAGE_SCHEDULES = 200


def add_up(counts: Iterable[ScheduleCount]) -> list[ScheduleCount]:
    """Return one count for each task and kind, in order, with the first example."""
    totals: dict[tuple[str, bool], ScheduleCount] = {}
    for each in counts:
        key = (each.task, each.is_loop)
        if key in totals:
            totals[key].count += each.count
        else:
            totals[key] = copy(each)
    return [totals[key] for key in sorted(totals)]


async def count_schedules(
    read_page: Callable[[CountSchedulesRequest], Awaitable[CountSchedulesResponse]],
    tasks: Collection[str],
    planned: Catalog | None = None,
) -> list[ScheduleCount]:
    """Count in one shard after another, so that no worker has two walks at once. Raises what `read_page` does.

    `tasks` and `planned` are as in `CountSchedulesRequest`.
    """
    new_request = partial(CountSchedulesRequest, tasks=tasks, planned=planned)
    totals: list[ScheduleCount] = []
    first_hash = 0
    while first_hash < HASH_SPACE:
        page = await read_page(new_request(first_hash=first_hash))
        last_hash = page.last_hash
        counts = list(page.counts)
        while page.HasField("next") and page.last_hash == last_hash:
            page = await read_page(new_request(first_hash=first_hash, after=page.next))
            counts += page.counts
        # After a split or a merge, the pages do not cover the same users, so the shard is counted again.
        if page.last_hash == last_hash:
            totals = add_up([*totals, *counts])
            first_hash = last_hash + 1
    return totals

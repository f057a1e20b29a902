"""Describe what a partial backup lacks, and decide what cannot be loaded without it. Pure."""

from __future__ import annotations

from collections.abc import Sequence

from coordinator.api.v1.state_pb2 import ExportGap, UserItems
from coordinator.common.model import HASH_SPACE
from coordinator.common.model.keys import (
    ACCESS_PREFIXES,
    BLOB_PREFIX,
    JOURNAL_PREFIX,
    LOG_PREFIX,
    SYSTEM_PREFIX,
    THREAD_PREFIX,
)

GAPS_SHOWN = 10
_HIDDEN_PARTS = {
    JOURNAL_PREFIX: "a secret or the suspension",
    LOG_PREFIX: "a part of a log",
    BLOB_PREFIX: "a part of a blob",
    THREAD_PREFIX: "a part of a thread",
    SYSTEM_PREFIX: "an internal row",
}


def describe_gaps(gaps: Sequence[ExportGap]) -> list[str]:
    """Name each missing thing once."""
    return list(dict.fromkeys(map(_describe, gaps)))


def summarize_gaps(gaps: Sequence[ExportGap]) -> str:
    """Name the first few missing things."""
    names = describe_gaps(gaps)
    text = ", ".join(names[:GAPS_SHOWN])
    if len(names) > GAPS_SHOWN:
        text += f", and {len(names) - GAPS_SHOWN} more (see `clusterctl backup verify -o json`)"
    return text


def missing_shards(gaps: Sequence[ExportGap], lo: int = 0, hi: int = HASH_SPACE) -> list[ExportGap]:
    """Return the gaps of whole shards that overlap the key hashes in [lo, hi)."""
    return [gap for gap in gaps if gap.HasField("shard") and gap.shard.from_hash < hi and lo <= gap.shard.through_hash]


def _describe(gap: ExportGap) -> str:
    if gap.HasField("shard"):
        return f"all users of shard {gap.shard.id}"
    if not gap.user:
        return "one or more users whose ids were unreadable"
    if gap.user.startswith(SYSTEM_PREFIX):
        return f"some of the cluster's own records ({gap.user.removeprefix(SYSTEM_PREFIX)!r})"
    if not gap.key:
        return f"the tasks, the schedules and an unknown part of the data of user {gap.user!r}"
    if _is_task_row(gap.key):
        return f"the tasks and schedules of user {gap.user!r}"
    for prefix, part in _HIDDEN_PARTS.items():
        if gap.key.startswith(prefix):
            return f"{part} of user {gap.user!r}"
    return f"key {gap.key!r} of user {gap.user!r}"


def without_broken_tasks(pages: Sequence[UserItems], gaps: Sequence[ExportGap]) -> list[UserItems]:
    """Drop all task rows of a user who may lack one. They refer to each other, and a task would repeat a lost step."""
    broken = {gap.user for gap in gaps if not gap.key or _is_task_row(gap.key)}
    kept = []
    for page in pages:
        if page.user in broken:
            kept.append(UserItems(user=page.user, items=[each for each in page.items if not _is_task_row(each.key)]))
        else:
            kept.append(page)
    return kept


def _is_task_row(key: str) -> bool:
    return key.startswith(JOURNAL_PREFIX) and not key.startswith(ACCESS_PREFIXES)

"""Collect the finished journals in this worker's primary shards, and requeue open ones whose record is lost.

A journal goes once it is older than `result_ttl_s` and its record has expired. While a shard's journals exceed
`history_bytes_max`, younger ones go too, from the users who have the most. If that is not enough, those users cannot
start new journals. A journal always stays while its task, or the task that called it, can run again, and the budget
takes none within `LEASES_KEPT` leases of its end. A shard is checked out of turn whenever tasks have written a part of
its budget, and a user who is far beyond it cannot add to open journals either.

Tasks that wait for months keep their journals open. A shard with many of them is therefore passed over while it has
few writes, unless a sample shows that records are lost.

The collector reads the local rows without a lease. Deleting a head is conditional, and other rows go only after it.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections import Counter
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol, TypeAlias

from coordinator.api.v1 import task_pb2
from coordinator.api.v1.dispatch_pb2 import TaskAssignment
from coordinator.api.v1.journal_pb2 import JournalHead
from coordinator.api.v1.state_pb2 import Mutation, WriteRequest
from coordinator.common.model.errors import CoordinatorError, InvalidRequest, NotPrimary
from coordinator.common.model.keys import JOURNAL_PREFIX, TIMER_PREFIX
from coordinator.common.rpc.masters import new_request_id
from coordinator.features.tasks.model import FINAL_STATES, REPLAYABLE_STATES
from coordinator.features.tasks.settings import TaskSettings
from worker_agent.state.core import StateCore
from worker_agent.state.interface import HostedShard
from worker_agent.state.limits import journal_bytes
from worker_agent.state.writes import MUTATIONS_MAX
from worker_agent.storage.interface import Reader, StateItem
from worker_agent.tasks.journal.layout import DONE, HEAD, OPEN, ROWS
from worker_agent.tasks.journal.store import Journals

State: TypeAlias = task_pb2.TaskState.ValueType

INTERVAL_S_MAX = 60.0
PAGE_ROWS = 200
BUDGET_SHARE = 0.9
"""Collection under pressure stops at this share of the budget."""
CHECKED_SHARE = 1 / 8
"""A shard is checked as soon as tasks have written this share of its budget."""
STOPPED_BUDGETS = 4
"""The size at which a user's open journals stop growing. Below it, they may grow so that their tasks can finish."""
RECHECK_S = 10.0
"""How often a shard that refuses users is checked."""
LEASES_KEPT = 6
"""Until then a journal must fence a first attempt whose write is late."""
JOURNAL_OVERHEAD_BYTES = 200
"""The keys of a journal's head and index row."""
OPEN_JOURNALS_PER_PASS = 50
"""An idle shard sits out one pass for each this many open journals, up to `IDLE_PASSES_MAX`."""
IDLE_PASSES_MAX = 240
SAMPLE_TASKS = 50
NO_RECORD = task_pb2.TASK_STATE_UNSPECIFIED
SETTLED_STATES = {NO_RECORD} | (FINAL_STATES - REPLAYABLE_STATES)
"""A task in one of these states does not run again."""

_log = logging.getLogger(__name__)


class Queues(Protocol):
    """The part of the task router that the collector uses."""

    async def states(self, task_ids: Iterable[str]) -> Mapping[str, State]: ...

    async def requeue(self, submission: task_pb2.TaskSubmission) -> object: ...


class _Finished(NamedTuple):
    """A row of the collection index."""

    key: str
    task_id: str
    finished_ms: int
    token: str
    size_bytes: int

    @classmethod
    def parse(cls, item: StateItem) -> _Finished:
        finished_ms, task_id = item.key.removeprefix(DONE).split("/")
        token, size_bytes = item.value.decode().split()
        return cls(item.key, task_id, int(finished_ms), token, int(size_bytes) + JOURNAL_OVERHEAD_BYTES)


@dataclass
class _Pass:
    """What the last pass over a shard found."""

    epoch: int
    applied: int
    """The shard's log position when it began."""
    open_journals: int = 0
    sample: list[str] = field(default_factory=list)
    """A random sample of their tasks."""
    is_empty: bool = False
    """Whether it found no journals at all."""
    skipped: int = 0
    over_budget: dict[str, bool] = field(default_factory=dict)

    def add(self, task_ids: Iterable[str]) -> None:
        for task_id in task_ids:
            self.open_journals += 1
            if len(self.sample) < SAMPLE_TASKS:
                self.sample.append(task_id)
            elif (index := random.randrange(self.open_journals)) < SAMPLE_TASKS:
                self.sample[index] = task_id


class Collector:
    """The journal collector of one worker."""

    def __init__(
        self,
        shards: Callable[[], Iterable[HostedShard]],
        core: StateCore,
        journals: Journals,
        queues: Queues,
        settings: TaskSettings,
    ) -> None:
        self._shards = shards
        self._core = core
        self._journals = journals
        self._queues = queues
        self._settings = settings
        self._passes: dict[int, _Pass] = {}
        self._written_bytes = Counter[int]()
        self._due: set[int] = set()
        self._has_due = asyncio.Event()
        core.on_task_write = self._on_task_write

    def _on_task_write(self, shard_id: int, size_bytes: int) -> None:
        self._written_bytes[shard_id] += size_bytes
        if self._written_bytes[shard_id] >= CHECKED_SHARE * self._settings.history_bytes_max:
            self._due.add(shard_id)
            self._has_due.set()

    async def run(self) -> None:
        """Collect periodically until cancelled."""
        loop, interval_s = asyncio.get_running_loop(), min(INTERVAL_S_MAX, self._settings.result_ttl_s / 2)
        pass_at_s = loop.time() + interval_s
        while True:
            delay_s = pass_at_s - loop.time()
            with suppress(TimeoutError):
                async with asyncio.timeout(min(delay_s, RECHECK_S) if self._core.over_journal_budget else delay_s):
                    await self._has_due.wait()
            self._has_due.clear()
            due, self._due = self._due | {each for each, last in self._passes.items() if last.over_budget}, set()
            try:
                if loop.time() < pass_at_s:
                    await self.collect(due)
                else:
                    try:
                        await self.collect()
                    finally:
                        pass_at_s = loop.time() + interval_s
            except Exception:
                _log.exception("internal error while collecting task journals")

    async def collect(self, only: Collection[int] | None = None) -> None:
        """Make one pass over all shards, or `only` some. What fails is left for the next pass."""
        previous, self._passes = self._passes, {}
        for shard in self._shards():
            last = previous.get(shard.shard_id)
            if only is not None and shard.shard_id not in only:
                self._passes |= {shard.shard_id: last} if last else {}
                continue
            written_bytes = self._written_bytes.pop(shard.shard_id, 0)
            is_busy = written_bytes >= CHECKED_SHARE * self._settings.history_bytes_max
            try:
                if last and not is_busy and await self._may_skip(shard, last):
                    self._passes[shard.shard_id] = last
                    last.skipped += 1
                    continue
                current = self._passes[shard.shard_id] = _Pass(shard.epoch, _reader(shard).applied())
                current.over_budget = await self._collect_shard(shard)
                if current.over_budget and not (last and last.over_budget):
                    _log.warning("shard %d: needed journals exceed tasks.history_bytes_max", shard.shard_id)
            except CoordinatorError:
                self._passes.pop(shard.shard_id, None)
        self._core.over_journal_budget = {
            user: is_stopped for each in self._passes.values() for user, is_stopped in each.over_budget.items()
        }

    async def _may_skip(self, shard: HostedShard, last: _Pass) -> bool:
        if last.is_empty and (last.epoch, last.applied) == (shard.epoch, _reader(shard).applied()):
            return True
        if (
            last.skipped >= min(last.open_journals // OPEN_JOURNALS_PER_PASS, IDLE_PASSES_MAX)
            or last.over_budget
            or last.epoch != shard.epoch
            or not 0 <= _reader(shard).applied() - last.applied < last.open_journals // 10
        ):
            return False
        return NO_RECORD not in (await self._queues.states(last.sample)).values()

    async def _collect_shard(self, shard: HostedShard) -> dict[str, bool]:
        """Collect one shard, and return its part of `StateCore.over_journal_budget`."""
        usage: dict[str, int] = {}
        after = ""
        while owners := _reader(shard).users(after, PAGE_ROWS):
            opened: dict[str, list[str]] = {}
            for owner in owners:
                if min(_reader(shard).keys(owner, 1, JOURNAL_PREFIX), default=TIMER_PREFIX) < TIMER_PREFIX:
                    opened[owner] = [key.removeprefix(OPEN) for key in _reader(shard).keys(owner, 1 << 31, OPEN)]
                    await asyncio.sleep(0)
            # First, because a caller without a record would not keep the journals of its children.
            await self._reconcile(shard, {task_id: owner for owner, ids in opened.items() for task_id in ids})
            for owner in opened:
                await self._collect_owner(shard, owner, 0)
                usage[owner] = _journal_bytes(shard, owner)
                await asyncio.sleep(0)
            after = owners[-1]
            await asyncio.sleep(0)
        self._passes[shard.shard_id].is_empty = not usage
        budget_bytes = self._settings.history_bytes_max
        if sum(usage.values()) <= budget_bytes:
            return {}
        share_bytes = fair_share(usage.values(), round(BUDGET_SHARE * budget_bytes))
        heavy = {owner for owner, used_bytes in usage.items() if used_bytes > share_bytes}
        for owner in heavy:
            await self._collect_owner(shard, owner, usage[owner] - share_bytes)
            usage[owner] = _journal_bytes(shard, owner)
        if sum(usage.values()) <= budget_bytes:
            return {}
        return {owner: usage[owner] > STOPPED_BUDGETS * budget_bytes for owner in heavy if usage[owner] > share_bytes}

    async def _collect_owner(self, shard: HostedShard, owner: str, excess_bytes: int) -> None:
        """Delete a user's expired journals, and younger ones, oldest first, until `excess_bytes` are gone."""
        now_ms = self._journals.clock.wall_ms()
        expired_ms = now_ms - round(1000 * self._settings.result_ttl_s)
        young_ms = max(expired_ms, now_ms - round(1000 * LEASES_KEPT * self._settings.lease_s))
        after = ""
        # Looking at one key first keeps a pass cheap for the many users who have nothing to collect.
        oldest = _reader(shard).scan(owner, "", DONE, 1)
        if not oldest or (excess_bytes <= 0 and _Finished.parse(oldest[0]).finished_ms > expired_ms):
            return
        while items := _reader(shard).scan(owner, after + "\0", DONE, PAGE_ROWS):
            page, after = list(map(_Finished.parse, items)), items[-1].key
            latest_ms = young_ms if excess_bytes > 0 else expired_ms
            if not (due := [each for each in page if each.finished_ms <= latest_ms]):
                return
            heads = {each: head async for each, head in _heads(shard, owner, due)}
            states = await self._queues.states(
                [*(each.task_id for each in due), *(caller_id for caller_id, _ in heads.values() if caller_id)]
            )
            deletions: list[Mutation] = []
            for each in due:
                if each in heads:
                    caller_id, fence = heads[each]
                    state, caller = states.get(each.task_id), states.get(caller_id) if caller_id else NO_RECORD
                    is_due = excess_bytes > 0 or (each.finished_ms <= expired_ms and state == NO_RECORD)
                    if not is_due or state not in SETTLED_STATES or caller not in SETTLED_STATES:
                        continue
                    deletions.append(Mutation(key=HEAD + each.task_id, delete=True, expected_version=fence))
                keys = [*_reader(shard).keys(owner, 1 << 31, f"{ROWS}{each.token}/"), each.key]
                deletions += [Mutation(key=key, delete=True) for key in keys]
                excess_bytes -= each.size_bytes
            for start in range(0, len(deletions), MUTATIONS_MAX):
                mutations = deletions[start : start + MUTATIONS_MAX]
                await self._journals.send(
                    WriteRequest(user=owner, mutations=mutations, request_id=new_request_id(), include_hidden=True)
                )

    async def _reconcile(self, shard: HostedShard, owners: Mapping[str, str]) -> None:
        """Bring open journals and their records together again after a restore or a shard's recovery.

        `owners` is by task id. It covers many users, so that those who wait for months do not cost a call each.
        """
        self._passes[shard.shard_id].add(owners)
        for task_id, state in (await self._queues.states(owners)).items() if owners else ():
            if state != NO_RECORD and state not in FINAL_STATES:
                continue
            # Read it only now: a task that finished in the ordinary way has closed its journal by this time.
            if not (item := await self._journals.read_key(owners[task_id], OPEN + task_id)).version:
                continue
            assignment = TaskAssignment.FromString(item.value)
            error = "its queue record ended without it"
            if state == NO_RECORD:
                _log.warning("task %s has an open journal but no queue record; submitting it again", task_id)
                try:
                    await self._queues.requeue(_submission(assignment, self._journals.clock.wall_ms()))
                    continue
                except InvalidRequest as refusal:
                    error = f"its queue record was lost, and it cannot be submitted again: {refusal}"
                except CoordinatorError:
                    continue
            elif state in REPLAYABLE_STATES:  # It may have been replayed just now. It is checked again once it expires.
                continue
            closing = task_pb2.Task(id=task_id, user=assignment.user, run_unix_ms=assignment.run_unix_ms, error=error)
            closing.closing_state, closing.generation = task_pb2.TASK_STATE_CANCELLED, assignment.generation
            await self._journals.seal(closing)


def fair_share(amounts: Iterable[int], total: int) -> int:
    """Return the highest limit under which the amounts add up to at most `total` (max-min fairness)."""
    ordered = sorted(amounts)
    for index, amount in enumerate(ordered):
        if amount > (share := total // (len(ordered) - index)):
            return share
        total -= amount
    return ordered[-1]


def _reader(shard: HostedShard) -> Reader:
    if not shard.is_serving or shard.restoring_from or shard.reader is None:
        raise NotPrimary(f"shard {shard.shard_id} is not served here")
    return shard.reader


def _journal_bytes(shard: HostedShard, owner: str) -> int:
    return journal_bytes(_reader(shard), owner)


async def _heads(
    shard: HostedShard, owner: str, page: Iterable[_Finished]
) -> AsyncIterator[tuple[_Finished, tuple[str, int]]]:
    """Yield the caller and fence of each journal that still has its head. An interrupted pass may have deleted it."""
    for each in page:
        for item in _reader(shard).get(owner, [HEAD + each.task_id]):
            if (head := JournalHead.FromString(item.value)).token == each.token:
                # If it was reopened since the index was read, no version can match.
                is_unchanged = head.state and head.finished_unix_ms == each.finished_ms
                yield each, (head.caller_id, item.version if is_unchanged else 0)
        await asyncio.sleep(0)  # A head holds a result, which can be large.


def _submission(assignment: TaskAssignment, now_ms: int) -> task_pb2.TaskSubmission:
    return task_pb2.TaskSubmission(
        id=assignment.task_id,
        name=assignment.name,
        arguments=assignment.arguments,
        user=assignment.user,
        priority=assignment.priority,
        priority_max=assignment.priority_max,
        deadline_s=max(1, assignment.deadline_unix_ms - now_ms) / 1000 if assignment.deadline_unix_ms else 0,
        timeout_s=assignment.timeout_s,
        idempotency_key=assignment.task_id,  # Makes the first attempt look for the journal.
        attempts_max=assignment.attempts_max,
        trace_context=assignment.trace_context,
        parent_id=assignment.parent_id,
        caller_id=assignment.caller_id,
        schedule=assignment.schedule,
        generation=assignment.generation,
        pipeline=assignment.pipeline if assignment.HasField("pipeline") else None,
    )

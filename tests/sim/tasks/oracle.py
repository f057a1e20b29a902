"""Check every record that becomes durable, and the whole history at the end."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field

from coordinator.api.v1.journal_pb2 import JournalBatch, TaskRow, TaskTotals
from coordinator.api.v1.replication_pb2 import Effects
from coordinator.api.v1.state_pb2 import LogRange, ReadRequest
from coordinator.api.v1.task_pb2 import JournalEntry, Task, TaskInfo
from coordinator.api.v1.user_pb2 import UserGeneration
from coordinator.common.model.keys import GENERATION_KEY, TIMER_PREFIX
from coordinator.fleet.tasks.model import FINAL_STATES, state_name
from tests.sim.tasks.processes import Kernel
from tests.sim.tasks.scripts import ERASED, USERS, Script, Scripts
from tests.sim.tasks.shards import Rows
from worker_agent.cluster.state import writes
from worker_agent.tasks.executor.owners.holder import Held
from worker_agent.tasks.owner import questions
from worker_agent.tasks.owner.lifecycle import CANCELLED, EXPIRED, FAILED, FORWARDED, RUNNING, SUCCEEDED
from worker_agent.tasks.owner.store import rows
from worker_agent.tasks.owner.store.journal import decode_batch
from worker_agent.tasks.owner.store.question_index import ASKS_USER


def visible(entries: Iterable[tuple[str, str]]) -> dict[int, str]:
    """Return the values by index that remain of an output log, given as kinds and values."""
    shown: dict[int, str] = {}
    for index, (kind, value) in enumerate(entries, 1):
        if kind == "output":
            shown[index] = value
        for retracted in json.loads(value) if kind != "output" else ():
            del shown[retracted]
    return shown


@dataclass
class Known:
    """A task that has been stored."""

    script: Script
    row: TaskRow
    steps: dict[str, str] = field(default_factory=dict)
    outputs: list[tuple[str, str]] = field(default_factory=list)
    is_erased: bool = False
    was_interrupted: bool = False

    def has_committed(self, position: int) -> bool:
        """Return whether the changes of an operation must have been applied."""
        commits = [int(key.split()[0]) for key in self.steps if key.endswith("commit")]
        task = self.row.task
        return max(commits, default=-1) > position or (task.state in (SUCCEEDED, FORWARDED) and not task.taker_id)


class Oracle:
    """`rows` is what the cluster has stored, and `tasks` has all that ever were, in the order of their acceptance."""

    def __init__(self, kernel: Kernel, scripts: Scripts) -> None:
        self.rows = Rows()
        self.tasks: dict[str, Known] = {}
        self.acked: set[tuple[str, str]] = set()
        """The journal entries that a handler was told are stored."""
        self.claims: set[tuple[int, str]] = set()
        """Each attempt id that has ever been stored, with each instance that its row has named."""
        self.unfinished: dict[str, Known] = {}
        self._kernel, self._scripts = kernel, scripts
        self._logs: dict[str, Known] = {}
        self._lengths: dict[tuple[int, str, str], int] = {}

    def commit(self, record: Effects) -> int:
        """Add a record to the history, and return its version."""
        user, puts = record.user, {each.key: each.value for each in record.effects if each.HasField("value")}
        assert not self._is_erasing(user) or set(puts) <= {GENERATION_KEY}, f"{user} is written during its erasure"
        self.rows.apply(record, self.rows.applied() + 1)
        if GENERATION_KEY in puts:
            assert self._is_erasing(user) or list(self.rows.rows[user]) == [GENERATION_KEY], f"{user} keeps rows"
            for known in (each for each in self.tasks.values() if each.row.task.user == user):
                known.is_erased = True
                self.unfinished.pop(known.row.task.id, None)
        changed = [TaskRow.FromString(value) for key, value in puts.items() if key.startswith((rows.LIVE, rows.TASK))]
        for row in sorted(changed, key=lambda row: row.task.sequence):
            self._on_row(user, row)
        for key, value in puts.items():
            prefix, log = key[:-10], key[-10:-8]
            if key.startswith(rows.LOG) and log in (rows.STEPS, rows.OUTPUTS):
                self._on_entries(self._logs[prefix], log, decode_batch(value), int(key[-8:], 16))
        if any(row.task.serial for row in changed):
            serial = [each.row.task for each in self.unfinished.values() if each.row.task.serial]
            running = [task.id for task in serial if task.user == user and task.state == RUNNING]
            assert len(running) <= 1, f"serial tasks run side by side: {running}"
        return self.rows.applied()

    def _is_erasing(self, user: str) -> bool:
        return any(UserGeneration.FromString(each.value).is_erasing for each in self.rows.get(user, [GENERATION_KEY]))

    def _on_row(self, tenant: str, row: TaskRow) -> None:
        task = row.task
        if (known := self.tasks.get(task.id)) is None:
            arguments = task.arguments or self.rows.rows[tenant][rows.log_prefix(row) + rows.ARGUMENTS].value.decode()
            known = Known(self._scripts.of(arguments), TaskRow())
            runs = [each for each in self.unfinished.values() if task.schedule and each.script is known.script]
            assert not runs, f"the runs of schedule {task.schedule} overlap"
            self.tasks[task.id] = self.unfinished[task.id] = self._logs[rows.log_prefix(row)] = known
        old, known.row = known.row.task, row
        self.claims.update((row.attempt_id, each.instance_id) for each in (*row.candidates, *task.attempts[-1:]))
        assert not known.is_erased, f"{task.id} is written after its erasure"
        assert old.sequence in (0, task.sequence), f"{task.id} was created twice"
        assert old.state not in FINAL_STATES or old.state == task.state, f"{task.id} ended twice"
        assert not (old.cancel_requested and task.state == SUCCEEDED and not task.taker_id), f"{task.id} was cancelled"
        assert not (task.wait.is_committed and row.line), f"{task.id} holds its line at a commit point"
        assert not (task.pauses and task.HasField("wait") and row.line), f"{task.id} holds its line while it is paused"
        known.was_interrupted |= task.interruptions > 0 or task.pauses > 0
        if old.state != task.state:
            error = task.attempts[-1].error if task.attempts else ""
            self._kernel.note(f"{task.id} (script {known.script.label}) is {state_name(task.state)} {error}")
        if task.state in FINAL_STATES:
            self.unfinished.pop(task.id, None)

    def _on_entries(self, known: Known, log: str, batch: JournalBatch, last: int) -> None:
        count = last - self._lengths.get((known.row.task.sequence, known.row.task.id, log), 0)
        assert 0 < count <= len(batch.entries), f"a row of {known.row.task.id} does not continue its log"
        self._lengths[known.row.task.sequence, known.row.task.id, log] = last
        for entry in map(JournalEntry.FromString, batch.entries[-count:]):  # The others were in the row it replaces.
            if log == rows.OUTPUTS:
                known.outputs.append((entry.kind, entry.value))
            else:
                assert entry.key not in known.steps, f"step {entry.key} of {known.row.task.id} is stored twice"
                known.steps[entry.key] = entry.value

    def on_step(self, held: Held, key: str, is_confirmed: bool) -> None:
        """Check a step that starts. Only one whose confirmation was slow may belong to an attempt that has ended."""
        known = self.tasks[task_id := held.assignment.task_id]
        if is_confirmed and not known.is_erased:
            assert known.row.attempt_id == held.id, f"an attempt of {task_id} starts step {key} after its end"
            assert (task_id, key) not in self.acked, f"step {key} of {task_id} runs again"

    def on_outcome(self, task_id: str, outcome: Task | TaskInfo) -> None:
        """Check that an outcome was durable before anyone got it."""
        known = self.stages(task_id)[-1]
        assert known.is_erased or outcome.state == known.row.task.state, f"the outcome of {task_id} is not stored"
        if outcome.state == SUCCEEDED:
            assert outcome.result == self.tasks.get(known.row.task.taker_id, known).script.arguments

    def stages(self, task_id: str) -> list[Known]:
        next_id = (known := self.tasks[task_id]).row.task.next_task_id
        return [known, *(self.stages(next_id) if next_id else ())]

    def output_of(self, task_id: str) -> list[str]:
        sources = [self.tasks.get(each.row.task.taker_id, each) for each in self.stages(task_id)]
        return [value for each in sources for value in visible(each.outputs).values()]

    def check_rows(self) -> None:
        """Check that the indexes, timers and totals agree with the tasks' rows."""
        for user in (each for each in self.rows.users() if not self._is_erasing(each)):
            live, resting = (
                [TaskRow.FromString(each.value) for each in self.rows.scan(user, "", prefix, 1 << 30)]
                for prefix in (rows.LIVE, rows.TASK)
            )
            assert len({row.task.id for row in live + resting}) == len(live + resting), "a task has two rows"
            entries = [*map(rows.index_key, resting)]
            asking = [row.task for row in live + resting if questions.unanswered(row.task)]
            entries += [f"{ASKS_USER}{task.sequence:014x}/{rows.token_of(task.id)}" for task in asking]
            assert sorted(entries) == self.rows.keys(user, 1 << 30, rows.INDEX), "a wrong index"
            timers = [(row.timer_unix_ms, rows.token_of(row.task.id)) for row in live + resting if row.timer_unix_ms]
            stored = [key.removeprefix(TIMER_PREFIX) for key in self.rows.keys(user, 1 << 30, TIMER_PREFIX)]
            assert sorted(timers) == sorted((int(key[:14]), key[-24:]) for key in stored if key[15] == "t"), (
                "wrong timers"
            )
            totals = TaskTotals.FromString(b"".join(each.value for each in self.rows.get(user, [rows.TOTALS])))
            assert dict(totals.counts) == Counter(row.counted_as for row in resting if row.index != "done")
            assert totals.bytes == sum(row.counted_bytes for row in resting), "wrong totals"

    # At the end

    def check_history(self, outputs_per_step: int) -> None:
        assert not self.unfinished, f"stuck: {[each.row for each in self.unfinished.values()][:3]}"
        for task_id, key in sorted(self.acked):
            assert key in self.tasks[task_id].steps, f"step {key} of {task_id} was acknowledged and lost"
        created = Counter(each.script.label for each in self.tasks.values() if not each.row.task.pipeline.stage)
        for task_id, known in self.tasks.items():
            if not known.is_erased:
                self._check_task(task_id, known, created, outputs_per_step)
        for user in USERS:
            self._check_state(user)

    def _check_task(self, task_id: str, known: Known, created: Counter[int], outputs_per_step: int) -> None:
        task, script = known.row.task, known.script
        assert task.schedule or script.is_fragile or created[script.label] == 1, f"{task_id} exists twice"
        if task.taker_id:
            assert task.state == self.tasks[task.taker_id].row.task.state, f"{task_id} differs from its taker"
            return
        is_explained = {
            CANCELLED: script.is_cancelled or (task.parent_id and task.cancel_requested),  # Also to break a cycle.
            FAILED: script.has("reject"),
            EXPIRED: script.deadline_s,
        }
        assert is_explained.get(task.state, True), f"{task_id} is {state_name(task.state)}: {task.error}"
        if task.state in (SUCCEEDED, FORWARDED):
            steps = [str(at) for at, (kind, _) in enumerate(script.operations) if kind == "step"]
            expected = [f"{key} {number} {known.steps[key]}" for key in steps for number in range(outputs_per_step)]
            assert list(visible(known.outputs).values()) == expected, f"{task_id} has the wrong output"
        for position, (kind, value) in enumerate(script.operations):
            if kind in ("later", "schedule") and (child := value if kind == "later" else value[0]).user != ERASED:
                is_due = known.has_committed(position) and (kind == "later" or bool(task.user))
                assert bool(created[child.label]) == is_due, f"{task_id} has {created[child.label]} from {kind}"

    def _check_state(self, user: str) -> None:
        request = ReadRequest(user=user, keys=["log"], log=LogRange(limit=1000))
        marks = [each.decode() for each in writes.read(request, self.rows).log.values]  # type: ignore[arg-type]
        count = int(b"".join(each.value for each in self.rows.get(user, ["count"])) or 0)
        assert count == sum(mark.endswith("count") for mark in marks), f"{user} has lost an update"
        tasks = {key: each for key, each in self.tasks.items() if each.row.task.user == user and not each.is_erased}
        expected = [
            f"{task_id} {position} {kind}"
            for task_id, known in tasks.items()
            for position, (kind, _) in enumerate(known.script.operations)
            if kind in ("count", "append") and known.has_committed(position)
        ]
        expected += [f"{key} {each.row.task.taker_id} taken" for key, each in tasks.items() if each.row.task.taker_id]
        found = Counter(mark for mark in marks if not mark.startswith("outside"))
        assert found == Counter(expected), (
            f"{user}: extra {found - Counter(expected)}, lost {Counter(expected) - found}"
        )
        # A delay, a pause or an interruption costs a task its place, and a chat may take messages from behind a turn.
        firsts = list(dict.fromkeys(mark.split()[0] for mark in marks))
        for name in ("chat", "turn"):
            lined = [
                task.id
                for task in (
                    each.row.task for each in tasks.values() if not each.script.delay_s and not each.was_interrupted
                )
                if task.name == name and not task.parent_id and task.id in firsts
            ]
            assert lined == sorted(lined, key=firsts.index), f"these committed out of order: {lined}"

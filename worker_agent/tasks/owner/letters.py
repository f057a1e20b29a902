"""Send and apply *letters*, the messages from one task to another. Pure.

A letter submits a child, sends a signal, cancels a task, asks for an outcome (`watch`) or announces one (`wake`).

A letter for the sender's own home is applied in the same write. Any other is stored as an outbox row, and is resent
until it is answered. Applying a letter twice changes nothing. Each destination (a key hash) has its own job that sends
its letters in order, so a destination that is down delays no other.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from coordinator.api.v1.dispatch_pb2 import AttemptReply, Letter
from coordinator.api.v1.task_pb2 import Task
from coordinator.common.model.errors import CoordinatorError, InvalidRequest
from coordinator.common.runtime.grpc.errors import encode_error
from coordinator.features.tasks import model
from worker_agent.data.state.generation import being_erased
from worker_agent.tasks.owner import queries
from worker_agent.tasks.owner.requests import SendLetters
from worker_agent.tasks.owner.rows import OUTBOX, Home

if TYPE_CHECKING:
    from worker_agent.tasks.owner.machine import Owner

PAGE_LETTERS = 16


def addressee(letter: Letter) -> str:
    """Return the id of the task that a letter is for."""
    return letter.submission.id or letter.signal.id or letter.cancel or letter.watch or letter.wake


def post(home: Home, letter: Letter, on_reply: Callable[[AttemptReply], None] | None = None) -> None:
    """Send a letter. `on_reply` is not called if the owner changes first. Raises TaskNotFound for a malformed id."""
    if (key_hash := model.task_hash(addressee(letter))) == home.hash:
        reply = apply(home.owner, letter)
        if on_reply:
            on_reply(reply)
        return
    sequence = home.owner.next_sequence(home.owner.clock.wall_ms())
    home.put(key := f"{OUTBOX}{key_hash:016x}/{sequence:014x}", letter.SerializeToString())
    _start_sender(home, key_hash)
    if on_reply:
        home.destinations[key_hash][key] = on_reply
    elif letter.HasField("submission"):  # Its id may be in the sender's result, so the child should exist by then.
        home.unborn.setdefault(letter.sender_id, set()).add(key)


def resume(home: Home) -> None:
    """Start sending the letters that an earlier owner has left."""
    after = ""
    while page := home.scan(OUTBOX, after, 1):
        prefix = page[0][0].rpartition("/")[0]
        _start_sender(home, int(prefix.removeprefix(OUTBOX), 16))
        after = prefix + "/g"
        # The previous owner's clock may have been ahead, and later letters must sort after its own.
        home.owner.note_sequence(int(home.scan_back(prefix, after, 1)[0][0][-14:], 16))


def _start_sender(home: Home, key_hash: int) -> None:
    if key_hash not in home.destinations:
        home.destinations[key_hash] = {}
        home.owner.context.jobs.append(SendLetters(home, key_hash))


def next_page(home: Home, key_hash: int) -> dict[str, Letter]:
    """Return the oldest letters for a destination by key, which may be sent once they are durable.

    If there are none, the sender must stop. The next letter starts another.
    """
    rows = [] if home.generation.is_erasing else home.scan(f"{OUTBOX}{key_hash:016x}/", limit=PAGE_LETTERS)
    if not rows:
        home.destinations.pop(key_hash, None)
    page = {key: Letter.FromString(value) for key, value in next(model.batches(rows, lambda row: len(row[1])), [])}
    for key, letter in page.items():
        if (child := letter.submission).delay_s:  # Its delay counts from the commit.
            elapsed_s = max(0, home.owner.clock.wall_ms() - int(key[-14:], 16) // 1000) / 1000
            child.delay_s = max(0, child.delay_s - elapsed_s)
            child.deadline_s = child.deadline_s and max(child.deadline_s - elapsed_s, child.delay_s + 0.001)
    return page


def on_delivered(home: Home, key_hash: int, keys: Sequence[str], replies: Sequence[AttemptReply]) -> None:
    """Delete letters that have been answered, and pass the replies on."""
    for key, reply in zip(keys, replies, strict=True) if not home.generation.is_erasing else ():
        home.put(key, None)
        if on_reply := home.destinations.get(key_hash, {}).pop(key, None):
            on_reply(reply)
    release_senders(home, keys)


def release_senders(home: Home, keys: Sequence[str] | None = None) -> None:
    """Let the readers of finished tasks stop waiting for these letters, or for all if `keys` is None.

    Readers see a task's end only once its children exist (see `Home.unborn`), unless a destination is unavailable.
    """
    for task_id, waiting in list(home.unborn.items()):
        waiting.difference_update(list(waiting) if keys is None else keys)
        if not waiting:
            del home.unborn[task_id]
            home.owner.notify(home, task_id)


def apply_all(owner: Owner, sent: Sequence[Letter]) -> tuple[list[AttemptReply], set[Home]]:
    """Apply letters from another home. Return their replies, and the homes whose writes those must wait for.

    Raises:
        Overloaded: A child's user is being erased. Nothing was applied.
    """
    for letter in sent:
        if (
            letter.HasField("submission")
            and (home := owner.home(model.home_of(letter.submission))).generation.is_erasing
        ):
            raise being_erased(home.user)
    return [apply(owner, each) for each in sent], {owner.gate_of(addressee(each)) for each in sent}


def apply(owner: Owner, letter: Letter) -> AttemptReply:
    """Apply a letter for one of an owner's homes. The reply has the error if it is refused."""
    try:
        return AttemptReply(tasks=_apply(owner, letter))
    except CoordinatorError as error:
        return AttemptReply(error=encode_error(error))


def _apply(owner: Owner, letter: Letter) -> list[Task]:
    kind, task_id = letter.WhichOneof("kind"), addressee(letter)
    if kind == "submission":
        owner.accept(letter.submission)
        return [Task(id=task_id)]
    if kind == "wake":
        owner.wake(owner.gate_of(task_id), task_id, letter.sender_id)
        return []
    home, row = owner.find(task_id)
    if letter.HasField("only_user") and row.task.user != letter.only_user:
        raise owner.not_found(task_id)
    if kind == "signal":
        owner.signal(home, row, letter.signal.signal)
    elif kind == "cancel":
        owner.cancel(home, row, is_descendant=True)
    elif kind == "watch":
        task = (row := owner.current(home, row)).task
        is_own_failure = task.state in model.REDRIVABLE_STATES and task.caller_id == letter.sender_id
        if is_own_failure and task.run_unix_ms < letter.run_unix_ms and task.finished_unix_ms <= letter.run_unix_ms:
            owner.redrive(home, row)
        if task.state in model.FINAL_STATES:
            outcome = Task(id=task_id, name=task.name, user=task.user, state=task.state, error=task.error)
            outcome.result, outcome.expires_unix_ms = queries.result_of(home, task), task.expires_unix_ms
            return [outcome]
        owner.add_watcher(home, row, letter.sender_id)
    else:
        raise InvalidRequest("the letter is empty; the sender may be newer than this worker")
    return []

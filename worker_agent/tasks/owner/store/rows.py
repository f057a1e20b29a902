"""The keys and values of a tenant's task rows. They are stored, so their format must not change.

A *tenant* is a user, or a system key with tasks that have no user. These rows are among its hidden keys. Each is
written by the module in the second column:

    live/TOKEN                 table      the TaskRow of a task that is queued or running; a new owner loads only these
    task/TOKEN                 table      that of any other task
    index/KIND/SEQUENCE/TOKEN  indexes    lists the task/ rows by submission time; a `Retained` once the task has ended
    index/asks-WHOM/...        question_index  lists the tasks with open questions in the same way, live or not
    totals                     tenants      the counts and total size of the indexed tasks, except the "done" ones
    log/TOKEN.SEQUENCE/i       journal    a task's arguments, if they are large
    log/.../s/N, o/N and l/N   journal    a JournalBatch of steps, output or lines, whose last entry has index N
    log/.../r/N                journal    a copy of the retraction with index N, so that a late reader can skip output
    log/.../c/ID               relatives  a `Relation`
    due/TIME/KINDNAME          timers     nothing; see `TimerKey`
    resident/NAME              residents  a ResidentRow
    outbox/HASH/SEQUENCE       outbox     an OutboxMessage for the owner of a key hash
    secret/NAME                secrets    an encrypted secret, or under ~connection/ a ConnectionRow
    suspended                  suspension exists while the user is suspended

TOKEN is the second half of a task's id. Numbers in keys have a fixed width, so that the keys sort by them.

The shard's key index (worker_agent/cluster/storage/key_index.py) finds most kinds of rows across all tenants.
"""

from __future__ import annotations

from coordinator.api.v1.journal_pb2 import TaskRow
from coordinator.common.model.keys import JOURNAL_PREFIX

LIVE = f"{JOURNAL_PREFIX}live/"
TASK = f"{JOURNAL_PREFIX}task/"
INDEX = f"{JOURNAL_PREFIX}index/"
LOG = f"{JOURNAL_PREFIX}log/"
OUTBOX = f"{JOURNAL_PREFIX}outbox/"
RESIDENT = f"{JOURNAL_PREFIX}resident/"
TOTALS = f"{JOURNAL_PREFIX}totals"

# What follows a task's `log_prefix`.
ARGUMENTS = "i"
STEPS = "s/"
OUTPUTS = "o/"
LINES = "l/"
RETRACTIONS = "r/"
RELATIVES = "c/"

AFTER_HEX = "g"
"""Sorts after every hexadecimal number, so a backward scan from it starts at the highest."""

# One page is read or written without giving way, on the event loop that also serves the shards.
PAGE_ROWS = 200
PAGE_BYTES = 1 << 20

_TOKEN_START = len("0123456789abcdef-")


def token_of(task_id: str) -> str:
    """Return the part of a task's id after the key hash, which identifies the task within its tenant."""
    return task_id[_TOKEN_START:]


def log_prefix(row: TaskRow) -> str:
    """Return the key prefix of a task's arguments, logs and relatives. A later task with the same id gets another."""
    return f"{LOG}{row.task.id[_TOKEN_START:]}.{row.task.sequence:x}/"


def index_key(row: TaskRow) -> str:
    """Return the key of a task's entry in the index that `row.index` names."""
    return f"{INDEX}{row.index}/{row.task.sequence:014x}/{token_of(row.task.id)}"

"""Pack commands into batches, preserving their order.

Each log entry costs an append, a callback and a pass through every queue. Batching shares that overhead.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from coordinator.api.v1 import command_pb2

ENTRY_COMMANDS_MAX = 200
"""The maximum number of commands that the leader packs into one Raft log entry.

It is below the state machine's limit, because applying an entry blocks the event loop for 70 to 160 us per command.
Larger batches gain little: 200 commands already share one 0.1 ms append.
"""
FRAMING_BYTES = 16
"""Maximum overhead per command in a batch: a tag and two lengths."""


def batches(commands: Sequence[command_pb2.Command], bytes_max: int) -> Iterator[tuple[command_pb2.Command, int]]:
    """Yield (entry, command count) pairs, with each entry at most `bytes_max` bytes.

    A single command is yielded unwrapped, even if it is too large. Proposing it then reports the error.
    """
    group: list[command_pb2.Command] = []
    size = 0
    for command in commands:
        command_bytes = command.ByteSize() + FRAMING_BYTES
        if group and (len(group) == ENTRY_COMMANDS_MAX or size + command_bytes + FRAMING_BYTES > bytes_max):
            yield _to_entry(group), len(group)
            group, size = [], 0
        group.append(command)
        size += command_bytes
    if group:
        yield _to_entry(group), len(group)


def _to_entry(group: Sequence[command_pb2.Command]) -> command_pb2.Command:
    return group[0] if len(group) == 1 else command_pb2.Command(batch=command_pb2.Batch(commands=group))


def results_of(result: command_pb2.CommandResult, count: int) -> list[command_pb2.CommandResult]:
    """Unpack the result of an entry from `batches` into one result per command."""
    if count == 1 or result.HasField("refusal"):
        return [result] * count
    return list(result.applied.results)

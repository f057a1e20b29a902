"""Many commands in few log entries: what goes into one batch. Pure.

A command that travels alone costs an append, a callback and a turn of every queue on its way; one in a batch costs its
own bytes and its own apply. Batches keep the order of their commands.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from coordinator.api.v1 import command_pb2

ENTRY_COMMANDS_MAX = 200
"""Fewer than the machine takes. A master hears nobody while it applies an entry, some 70 us per command. Larger entries
hardly gain: 200 share one append of about 0.1 ms."""
FRAMING_BYTES = 16
"""What a command costs in a batch beside its own bytes, at most: a tag and two lengths."""


def batches(commands: Sequence[command_pb2.Command], bytes_max: int) -> Iterator[tuple[command_pb2.Command, int]]:
    """The commands as few log entries of at most `bytes_max` bytes, each with the number of commands in it.

    A command that is alone stays as it is, also when it is too large: whoever proposes it says so.
    """
    group: list[command_pb2.Command] = []
    size = 0
    for command in commands:
        own = command.ByteSize() + FRAMING_BYTES
        if group and (len(group) == ENTRY_COMMANDS_MAX or size + own + FRAMING_BYTES > bytes_max):
            yield _joined(group), len(group)
            group, size = [], 0
        group.append(command)
        size += own
    if group:
        yield _joined(group), len(group)


def _joined(group: Sequence[command_pb2.Command]) -> command_pb2.Command:
    return group[0] if len(group) == 1 else command_pb2.Command(batch=command_pb2.Batch(commands=group))


def results_of(result: command_pb2.CommandResult, count: int) -> list[command_pb2.CommandResult]:
    """What each of the `count` commands of an entry of `batches` answered."""
    if count == 1 or result.HasField("refusal"):
        return [result] * count
    return list(result.applied.results)

"""A minimal state machine for consensus tests. It records every payload with its index and time.

Payloads are stored in `State.cluster_id`, one per line, so that State needs no test-only field.
"""

from __future__ import annotations

from dataclasses import replace

from coordinator.api.v1 import command_pb2
from coordinator.common.model import WallMs
from coordinator.common.model.errors import CorruptData
from coordinator.core.machine.state import State, Transition
from coordinator.core.raft import Machine

POISON = "raise"
"""A command with this cause makes `apply` raise, which a real state machine must never do."""


def command(cause: str) -> command_pb2.Command:
    """Build a command identified by its cause."""
    return command_pb2.Command(cause=cause, barrier=command_pb2.Barrier())


def applied(state: State) -> list[str]:
    """Return the causes of the applied commands in order, excluding barriers."""
    return [line.split(" ")[2] for line in state.cluster_id.splitlines() if not line.endswith(" barrier")]


def times(state: State) -> list[int]:
    """Return the times of the applied commands."""
    return [int(line.split(" ")[1]) for line in state.cluster_id.splitlines()]


def _apply(state: State, payload: bytes, index: int, time_ms: WallMs) -> Transition:
    cause = command_pb2.Command.FromString(payload).cause
    if cause == POISON:
        raise RuntimeError("poison")
    line = f"{index} {time_ms} {cause}\n"
    result = command_pb2.CommandResult(applied=command_pb2.Applied(index=index))
    return Transition(replace(state, cluster_id=state.cluster_id + line, index=index, time_ms=time_ms), result)


def _encode(state: State) -> bytes:
    return f"{state.index} {state.time_ms}\n{state.cluster_id}".encode()


def _decode(data: bytes) -> State:
    try:
        head, _, lines = data.decode().partition("\n")
        index, time_ms = (int(word) for word in head.split())
    except ValueError:
        raise CorruptData("no state of the test machine") from None
    return State(cluster_id=lines, index=index, time_ms=WallMs(time_ms))


MACHINE = Machine(_apply, _encode, _decode, lambda state: "")

"""An instance that writes its own frames."""

from __future__ import annotations

import queue
from collections.abc import Iterator
from contextlib import contextmanager
from random import Random
from typing import Any

import grpc
from google.protobuf.descriptor import Descriptor, FieldDescriptor

from coordinator.api.v1.dispatch_pb2 import (
    AttemptReply,
    AttemptReport,
    AttemptRequest,
    AttemptResult,
    AttemptWrite,
    InstanceFrame,
    OwnerMessage,
    TaskAssignment,
    TurnChanges,
)
from coordinator.api.v1.dispatch_pb2_grpc import DispatchServiceStub
from coordinator.api.v1.schedule_pb2 import ScheduleDefinition
from coordinator.api.v1.task_pb2 import ATTEMPT_OUTCOME_SUCCEEDED, JournalEntry
from tests.support.waiting import WAIT_S


class Hostile:
    """One stream to a shard worker. Methods concern the latest assignment, and raise RpcError if the stream ends."""

    def __init__(self, channel: grpc.Channel, pool: str) -> None:
        self._pool = pool
        self._outgoing = queue.SimpleQueue[InstanceFrame | None]()
        self._frames = DispatchServiceStub(channel).Attach(iter(self._outgoing.get, None), timeout=WAIT_S)
        self._messages = self._receive()
        self._assignments = self._requests = self.writes = self.attempt_id = 0

    def _receive(self) -> Iterator[OwnerMessage]:
        for frame in self._frames:
            yield from frame.messages

    def close(self) -> None:
        self._outgoing.put(None)

    def send(self, **frame: Any) -> None:
        self._outgoing.put(InstanceFrame(**frame))

    def tell(self, **message: Any) -> None:
        self.send(messages=[{"attempt_id": self.attempt_id, **message}])

    def receive(self, *kinds: str) -> OwnerMessage:
        """Return the next message of one of some kinds."""
        return next(each for each in self._messages if each.WhichOneof("kind") in kinds)

    def take(self) -> TaskAssignment:
        """Report one free slot, and return the task that gets it."""
        self.send(loads=[{"pool": self._pool, "free": 1, "unreserved": 1, "assignments": self._assignments}])
        message = self.receive("assignment")
        self.attempt_id, self.writes, self._assignments = message.attempt_id, 0, self._assignments + 1
        return message.assignment

    def ask(self, **request: Any) -> AttemptReply:
        self._requests += 1
        self.tell(request={"number": self._requests, **request})
        return self.receive("reply").reply

    def write(self, **write: Any) -> str:
        """Return why the owner has revoked the attempt, or "" once the write is stored."""
        self.writes += 1
        self.tell(write={"number": self.writes, **write})
        return self.receive("ack", "revocation").revocation

    def succeed(self, result: str = "null") -> None:
        assert self.write(changes={}, result={"outcome": ATTEMPT_OUTCOME_SUCCEEDED, "result": result}) == ""

    def send_random(self, rng: Random, texts: list[str]) -> None:
        """Send some requests, reports and writes in which only the attempt's id and the writes' numbers are valid."""
        for kind in rng.choices(
            ["request", "report", "write", "entries", "commit", "result"], [20, 1, 1, 2, 2, 1], k=30
        ):
            if kind in ("request", "report"):
                self.tell(
                    **{
                        kind: random_fields(
                            (AttemptRequest if kind == "request" else AttemptReport).DESCRIPTOR, rng, texts
                        )
                    }
                )
                continue
            write = random_fields(AttemptWrite.DESCRIPTOR, rng, texts) if kind == "write" else {}
            if kind == "entries":
                entry = JournalEntry(**random_fields(JournalEntry.DESCRIPTOR, rng, texts))
                write = {"steps": [entry.SerializeToString()], "outputs": [{"kind": "output", "value": entry.value}]}
            elif kind == "commit":
                changes = list(random_fields(TurnChanges.DESCRIPTOR, rng, texts).items())
                schedule = ScheduleDefinition(**random_fields(ScheduleDefinition.DESCRIPTOR, rng, texts))
                write = {"changes": dict([rng.choice([*changes, ("schedules", {"s": schedule.SerializeToString()})])])}
            elif kind == "result":
                write = {"result": random_fields(AttemptResult.DESCRIPTOR, rng, texts) | {"outcome": rng.randrange(11)}}
                write |= {"changes": {}} if write["result"]["outcome"] == ATTEMPT_OUTCOME_SUCCEEDED else {}
            self.writes += 1
            self.tell(write=write | {"number": self.writes})


@contextmanager
def attach(channel: grpc.Channel, instance_id: str, pool: str, name: str, **status: Any) -> Iterator[Hostile]:
    """Offer one handler, without a free slot."""
    hostile = Hostile(channel, pool)
    offer = {"pool": pool, "task_names": [name], "status": {"slots": 1, "health": "healthy", **status}}
    hostile.send(hello={"instance_id": instance_id}, offers=[offer])
    try:
        yield hostile
    finally:
        hostile.close()


def random_fields(kind: Descriptor, rng: Random, texts: list[str], depth: int = 4) -> dict[str, Any]:
    """Return arguments for a message, with extreme numbers and some of `texts`."""
    fields: dict[str, Any] = {}

    def value(field: FieldDescriptor) -> Any:
        match field.cpp_type:
            case FieldDescriptor.CPPTYPE_MESSAGE:
                assert field.message_type
                return random_fields(field.message_type, rng, texts, depth - 1)
            case FieldDescriptor.CPPTYPE_STRING:
                return rng.choice(texts).encode() if field.type == FieldDescriptor.TYPE_BYTES else rng.choice(texts)
            case FieldDescriptor.CPPTYPE_BOOL:
                return rng.random() < 0.7
            case FieldDescriptor.CPPTYPE_ENUM:
                return rng.randrange(-1, 11)
            case FieldDescriptor.CPPTYPE_DOUBLE:
                return rng.choice([0.001] * 9 + [1e-320, -1, -5000, 9e14, -9e14, float("nan")])
            case FieldDescriptor.CPPTYPE_INT64:
                return rng.choice([1] * 9 + [1000, -1, 10**13 - 1, 2**63 - 1])
        return rng.choice([1, 1, 2, 2**31 - 1])

    members = {oneof.name: rng.choice(list(oneof.fields)) for oneof in kind.oneofs}
    for field in kind.fields if depth else ():
        if members[field.containing_oneof.name] == field if field.containing_oneof else rng.random() < 0.4:
            if field.message_type and field.message_type.GetOptions().map_entry:
                key, item = map(value, field.message_type.fields)
                fields[field.name] = {key: item}
            else:
                fields[field.name] = [value(field), value(field)] if field.is_repeated else value(field)
    return fields

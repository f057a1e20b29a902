"""A shard tells a retry from another write with the same request id."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from coordinator.api.v1.state_pb2 import Mutation, WriteRequest
from coordinator.common.config.settings import StateSettings
from coordinator.common.model import HASH_SPACE, WallMs
from worker_agent.cluster.state.writes import Accept, AlreadyApplied, Overlay, Refuse, Verdict, encode_record, evaluate
from worker_agent.cluster.storage.interface import LogRecord
from worker_agent.cluster.storage.store import ShardStore, StoreSettings, create_store

NAME = Mutation(key="name", put=b"Ann")
CITY = Mutation(key="city", put=b"Bern")


@pytest.fixture
def store(tmp_path: Path) -> Iterator[ShardStore]:
    with closing(create_store(tmp_path / "shard.db", 1, 0, HASH_SPACE, StoreSettings())) as created:
        yield created


def apply(store: ShardStore, payload: bytes) -> None:
    store.append([LogRecord(1, 1, WallMs(0), payload)])
    store.apply(1, keeps_tombstones=False)


def write(store: ShardStore, *mutations: Mutation, grant: bytes = b"", is_forwarded: bool = False) -> Verdict:
    request = WriteRequest(user="ann", request_id="r1", mutations=mutations, grant=grant, is_forwarded=is_forwarded)
    verdict = evaluate(request, store.reader(), Overlay(), StateSettings())
    if isinstance(verdict, Accept):
        apply(store, verdict.payload)
    return verdict


@pytest.mark.parametrize(
    "other",
    [
        CITY,
        Mutation(key="name", put=b"Bob"),
        Mutation(key="name", delete=True),
        Mutation(key="name", put=b"Ann", expected_version=0),
    ],
)
def test_a_different_write_is_refused(store: ShardStore, other: Mutation) -> None:
    """Its key, value, kind and condition all count."""
    write(store, NAME)
    assert isinstance(write(store, other), Refuse)


def test_a_retry_may_have_another_order_route_and_grant(store: ShardStore) -> None:
    """None of these changes what it asks for."""
    write(store, NAME, CITY)
    assert write(store, CITY, NAME, grant=b"renewed", is_forwarded=True) == AlreadyApplied(1)


def test_a_record_without_a_fingerprint_answers_any_retry(store: ShardStore) -> None:
    apply(store, encode_record("ann", {"name": b"Ann"}, "r1"))
    assert write(store, NAME) == AlreadyApplied(1)

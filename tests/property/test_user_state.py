"""User state matches a plain dict, whichever writes are pending and whenever they are applied or fail."""

from __future__ import annotations

from dataclasses import dataclass

from hypothesis import given, settings
from hypothesis import strategies as st

from coordinator.api.v1 import state_pb2
from coordinator.common.config.settings import StateSettings
from coordinator.common.model.errors import CoordinatorError, Refused, VersionConflict
from tests.support.examples import examples
from tests.support.fakes.state import Rows
from worker_agent.cluster.state.writes import (
    Accept,
    AlreadyApplied,
    AlreadyPending,
    Overlay,
    PendingWrite,
    Refuse,
    Verdict,
    WaitFor,
    check_write,
    evaluate,
    item_bytes,
    scan,
)

SETTINGS = StateSettings(user_keys_max=3, user_bytes_max=12)
USERS = ("ann", "bob")
KEYS = ("a", "b", "é", "bb", "c")


@dataclass(frozen=True, slots=True)
class Step:
    """An incoming write, preceded by applying or failing pending writes."""

    request: state_pb2.WriteRequest
    applied_first: int
    fails_all: bool


@st.composite
def requests(draw: st.DrawFn) -> state_pb2.WriteRequest:
    keys = draw(st.lists(st.sampled_from(KEYS), min_size=1, max_size=3, unique=True))
    request = state_pb2.WriteRequest(user=draw(st.sampled_from(USERS)))
    for key in keys:
        mutation = request.mutations.add(key=key)
        if draw(st.booleans()):
            mutation.put = b"x" * draw(st.integers(0, 5))
        else:
            mutation.delete = True
        expected = draw(st.one_of(st.none(), st.integers(0, 12)))
        if expected is not None:
            mutation.expected_version = expected
    request.request_id = draw(st.sampled_from(("", "", "r1", "r2", "r3")))
    return request


STEPS = st.lists(st.builds(Step, requests(), st.integers(0, 3), st.sampled_from([False] * 9 + [True])), max_size=40)


class Model:
    """The write rules, applied sequentially to a dict."""

    def __init__(self) -> None:
        self.rows: dict[str, dict[str, tuple[bytes, int]]] = {user: {} for user in USERS}
        self.requests: dict[tuple[str, str], int] = {}
        self.mutations: dict[int, list[state_pb2.Mutation]] = {}
        self.version = 0

    def write(self, request: state_pb2.WriteRequest) -> int | type[CoordinatorError]:
        """Apply a write and return its version, or the type of error that refuses it."""
        rows = self.rows[request.user]
        mutations = sorted(request.mutations, key=lambda each: each.key)
        if request.request_id and (request.user, request.request_id) in self.requests:
            version = self.requests[request.user, request.request_id]
            return version if mutations == self.mutations[version] else Refused
        for mutation in request.mutations:
            found = rows.get(mutation.key, (b"", 0))[1]
            if mutation.HasField("expected_version") and mutation.expected_version != found:
                return VersionConflict
        after = dict(rows)
        for mutation in request.mutations:
            if mutation.HasField("put"):
                after[mutation.key] = (mutation.put, self.version + 1)
            else:
                after.pop(mutation.key, None)
        if len(after) > max(3, len(rows)) or _bytes(after) > max(12, _bytes(rows)):
            return Refused
        self.version += 1
        self.rows[request.user] = after
        if request.request_id:
            self.requests[request.user, request.request_id] = self.version
            self.mutations[self.version] = mutations
        return self.version


def _bytes(rows: dict[str, tuple[bytes, int]]) -> int:
    return sum(item_bytes(key, value) for key, (value, _) in rows.items())


class Primary:
    """A minimal primary: it evaluates writes, tracks pending ones, and waits for them when required."""

    def __init__(self) -> None:
        self.rows = Rows()
        self.overlay = Overlay()
        self.log: list[tuple[PendingWrite, bytes, state_pb2.WriteRequest]] = []
        self.model = Model()

    def apply(self, count: int) -> None:
        """Apply the oldest `count` pending writes to the rows and to the model."""
        for write, payload, request in self.log[:count]:
            version = self.rows.apply(payload)
            # A write accepted against pending writes must still be valid when it is applied.
            assert self.model.write(request) == version
            self.overlay.drop(write)
        del self.log[:count]

    def fail(self) -> None:
        """Discard all pending writes, as when the shard stops serving."""
        for write, _, _ in self.log:
            self.overlay.drop(write)
        self.log.clear()

    def take(self, request: state_pb2.WriteRequest) -> None:
        verdict = self._evaluate(request)
        while isinstance(verdict, WaitFor | AlreadyPending):
            waits_for = verdict.writes if isinstance(verdict, WaitFor) else (verdict.write,)
            assert {write.user for write in waits_for} == {request.user}
            self.apply(1 + max(index for index, (write, _, _) in enumerate(self.log) if write in waits_for))
            verdict = self._evaluate(request)
        match verdict:
            case Accept(_, write):
                self.overlay.add(write)
                self.log.append((write, verdict.payload, request))
            case AlreadyApplied(version):
                assert self.model.write(request) == version
            case Refuse(error):
                # A refusal reveals applied rows, so it must hold for them regardless of pending writes.
                assert self.model.write(request) is type(error)

    def _evaluate(self, request: state_pb2.WriteRequest) -> Verdict:
        return evaluate(request, self.rows, self.overlay, SETTINGS)


@settings(max_examples=examples(200))
@given(STEPS)
def test_evaluation_with_pending_writes_matches_a_dict_model(steps: list[Step]) -> None:
    """Random writes, evaluated while others are pending and applied late or never, match the dict model."""
    primary = Primary()
    for step in steps:
        primary.apply(step.applied_first)
        if step.fails_all:
            primary.fail()
        check_write(step.request)
        primary.take(step.request)
    primary.apply(len(primary.log))
    for user in USERS:
        stored = {item.key: (item.value, item.version) for item in primary.rows.get(user, KEYS)}
        assert stored == primary.model.rows[user]
        assert primary.overlay.of(user) == ()


@settings(max_examples=examples(100))
@given(st.sets(st.text(st.characters(exclude_categories=["Cs"]), min_size=1, max_size=4), max_size=20), st.data())
def test_pages_are_the_sorted_keys(keys: set[str], data: st.DataObject) -> None:
    """For any page size, start key and prefix, the pages concatenate to the matching keys in byte order."""
    rows = Rows()
    effects = state_pb2.WriteRequest(user="ann", mutations=[state_pb2.Mutation(key=key, put=b"v") for key in keys])
    if keys:
        verdict = evaluate(effects, rows, Overlay(), StateSettings())
        assert isinstance(verdict, Accept)
        rows.apply(verdict.payload)
    first = from_key = data.draw(st.sampled_from(["", *sorted(keys)]))
    prefix = data.draw(st.sampled_from(["", "a", *sorted(key[:1] for key in keys)]))
    limit = data.draw(st.integers(1, 5))
    found: list[str] = []
    while True:
        page = scan(state_pb2.ScanRequest(user="ann", from_key=from_key, prefix=prefix, limit=limit), rows)
        assert len(page.items) <= limit
        found += [item.key for item in page.items]
        from_key = page.next_key
        if not from_key:
            break
    expected = [key for key in keys if key.encode() >= first.encode() and key.startswith(prefix)]
    assert found == sorted(expected, key=str.encode)

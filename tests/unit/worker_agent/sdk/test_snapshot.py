"""Recording and repeating a tool's changes to the object that an application hands to it."""

from __future__ import annotations

import asyncio
import importlib
import json
import math
import queue
import sys
from array import array
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import date
from decimal import Decimal
from functools import cached_property, partial
from pathlib import Path
from typing import Annotated, Any

import httpx
import pytest
from pydantic import BaseModel, PlainSerializer, PlainValidator

from worker_agent.integrations.common.snapshot import apply, changed_slots, describe, snapshot
from worker_agent.integrations.common.unrecorded import UnrecordedData


class Profile(BaseModel):
    name: str = "Ann"
    born: date | None = None


class Login(BaseModel):
    _token: object = ""

    @classmethod
    def with_token(cls, token: object) -> Login:
        login = cls()
        login._token = token
        return login


@dataclass(slots=True)
class Seat:
    row: int = 1


@dataclass
class Deps:
    profile: Profile = field(default_factory=Profile)
    seats: dict[str, list[Seat]] = field(default_factory=lambda: {"out": [Seat()]})
    tags: set[str] = field(default_factory=set)
    notes: dict[str, Any] = field(default_factory=lambda: {"old": 1})
    data: bytes = b""
    client: queue.Queue[int] = field(default_factory=queue.Queue, compare=False)

    def __post_init__(self) -> None:
        self.cycle = self

    @cached_property
    def lazy(self) -> object:
        return object()


def record(
    change: Callable[[Any], object], create: Callable[[], Any] = Deps
) -> tuple[Any, list[Any], list[tuple[str, ...]]]:
    deps = create()
    before = snapshot(deps)
    change(deps)
    changes, refused = describe(deps, changed_slots(before, snapshot(deps, like=before)))
    return deps, json.loads(json.dumps(changes)), refused


@pytest.mark.parametrize(
    "change",
    [
        lambda deps: setattr(deps.profile, "born", date(2000, 1, 2)),
        lambda deps: setattr(deps, "profile", Profile(name="Bob")),
        lambda deps: setattr(deps, "data", b"\xff"),
        lambda deps: setattr(deps.seats["out"][0], "row", 2),
        lambda deps: deps.seats["out"].clear(),
        lambda deps: deps.seats.update(back=[Seat(3)], again=[]),
        lambda deps: deps.notes.pop("old"),
        lambda deps: deps.notes.update(old=True, new={"a": [1]}),
        lambda deps: deps.notes.update(day=date(2000, 1, 2), rows=[{"total": Decimal("1.50"), 7: (1, b"\xff")}]),
        lambda deps: deps.notes.update(seat=Seat(4)),
        lambda deps: deps.notes.update(login=Login.with_token("t")),
        lambda deps: deps.tags.add("new"),
    ],
)
def test_a_change_is_repeated(change: Callable[[Any], object]) -> None:
    """Values come back as their annotated types, in the same containers, even if the change is applied twice."""
    deps, changes, refused = record(change)
    replayed = Deps()
    seats, tags = replayed.seats["out"], replayed.tags
    for each in changes * 2:
        apply(replayed, each)
    assert (replayed, list(replayed.seats), refused) == (deps, list(deps.seats), [])
    assert (seats, tags) == (deps.seats["out"], deps.tags)


@pytest.mark.parametrize(
    ("change", "refused"),
    [
        (lambda deps: setattr(deps, "client", queue.Queue()), [("client",)]),
        (lambda deps: deps.notes.update(lock=queue.Queue()), [("notes", "lock")]),
        (lambda deps: deps.notes.update(login=Login.with_token(object())), [("notes", "login")]),
        (lambda deps: setattr(deps, "_connection", queue.Queue()), []),
        (lambda deps: deps.client.put(1), []),
        (lambda deps: deps.lazy, []),
        (lambda deps: setattr(deps.profile, "name", "ann".title()), []),
    ],
)
def test_what_json_cannot_restore_is_refused(change: Callable[[Any], object], refused: list[Any]) -> None:
    """The use of a client, or opening one privately, is no change."""
    assert record(change)[1:] == ([], refused)


def test_nan_is_repeated() -> None:
    _, [change], _ = record(lambda deps: deps.notes.update(mean=[math.nan]))
    replayed = Deps()
    apply(replayed, change)
    assert math.isnan(replayed.notes["mean"][0])


def test_stored_changes_stay_readable() -> None:
    """Journals and threads have them as the plain JSON of their annotations."""
    deps = Deps()
    apply(deps, [["data"], False, '["_w=="]'])
    apply(deps, [["profile"], False, '[{"name":"Bob","born":"2000-01-02"}]'])
    assert (deps.data, deps.profile) == (b"\xff", Profile(name="Bob", born=date(2000, 1, 2)))


@dataclass
class Buffers:
    by_name: dict[str, Annotated[Any, PlainValidator(partial(array, "i")), PlainSerializer(array.tolist)]]


def test_an_annotation_can_say_how_to_store_another_type() -> None:
    _, [change], _ = record(lambda deps: deps.by_name.update(a=array("i", [1])), lambda: Buffers({}))
    replayed = Buffers({})
    apply(replayed, change)
    assert replayed.by_name == {"a": array("i", [1])}


SHOP = """
import queue

class Cart:
    _items: list[str]

    def __init__(self):
        self.total = 0
        self._items = []

class Crm:
    notes: list[str]

    def __init__(self):
        self.notes = []
        self.requests = 0
        self.connections = queue.Queue()

class Deps:
    def __init__(self):
        self.items = []
        self.cart = Cart()
        self.crm = Crm()
"""


@pytest.mark.parametrize("directory", ["src", "site-packages"])
def test_the_directory_of_a_class_does_not_matter(
    directory: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Of an object that holds a resource, only the declared fields are recorded."""
    (tmp_path / directory).mkdir()
    (tmp_path / directory / "shop.py").write_text(SHOP)
    monkeypatch.syspath_prepend(tmp_path / directory)
    monkeypatch.delitem(sys.modules, "shop", raising=False)
    shop = importlib.import_module("shop")

    def buy(deps: Any) -> None:
        deps.items.append("book")
        deps.cart._items.append("pen")
        deps.cart.total += 2
        deps.crm.notes.append("called")
        deps.crm.requests += 1
        deps.crm.connections.put(1)

    _, changes, refused = record(buy, shop.Deps)
    replayed = shop.Deps()
    for each in changes:
        apply(replayed, each)
    assert (replayed.items, replayed.cart._items, replayed.crm.notes) == (["book"], ["pen"], ["called"])
    assert replayed.cart.total == 2
    assert (replayed.crm.requests, replayed.crm.connections.empty(), refused) == (0, True, [])
    del sys.modules["shop"]


@pytest.mark.parametrize("is_root", [False, True])
def test_using_a_librarys_client_is_no_change(is_root: bool) -> None:
    def connect() -> httpx.Client:
        return httpx.Client(transport=httpx.MockTransport(lambda _: httpx.Response(200, headers={"set-cookie": "a=b"})))

    def use(deps: Any) -> None:
        client = deps if is_root else deps["http"]
        client.get("http://crm.example")

    assert record(use, connect if is_root else lambda: {"http": connect()})[1:] == ([], [])


def test_a_semaphore_is_not_recorded() -> None:
    """Other tasks share it, so a replay must not restore its count."""
    assert record(lambda deps: deps["limit"].release(), lambda: {"limit": asyncio.Semaphore(1)})[1:] == ([], [])


class LazyClient:
    def __init__(self) -> None:
        self.address = ("crm.example", 443)
        self._connection: object = None


def test_a_client_may_connect_and_disconnect_during_a_tool() -> None:
    """It holds only data at one end of the call, and a resource at the other."""

    def connected() -> dict[str, LazyClient]:
        deps = {"crm": LazyClient()}
        connect(deps)
        return deps

    def connect(deps: Any) -> None:
        deps["crm"]._connection = queue.Queue()

    assert record(connect, lambda: {"crm": LazyClient()})[1:] == ([], [])
    assert record(lambda deps: setattr(deps["crm"], "_connection", None), connected)[1:] == ([], [])


class Basket:
    notes: list[str]

    def __init__(self) -> None:
        self.notes = []
        self.items: list[str] = []
        self.jobs = queue.Queue[int]()
        self._limit = asyncio.Semaphore(1)
        self._connection: object = None


class Session:
    def __init__(self) -> None:
        self.basket = Basket()
        self.crm = LazyClient()
        self._calls = 0


@pytest.mark.parametrize(
    ("change", "place"),
    [
        (lambda deps: deps.basket.items.append("book"), "deps.basket.items"),
        (lambda deps: setattr(deps.basket, "coupon", "TEA"), "deps.basket.coupon"),
        (lambda deps: setattr(deps.crm, "_visits", 1), "deps.crm._visits"),
        (lambda deps: setattr(deps, "_calls", 1), "deps._calls"),
    ],
)
def test_a_change_that_is_not_recorded_is_found(change: Callable[[Any], object], place: str) -> None:
    assert record(change, Session)[1:] == ([], [])
    deps = Session()
    unrecorded = UnrecordedData(snapshot(deps))
    change(deps)
    assert f"deps.{unrecorded.find_change()}" == place


def test_recorded_changes_and_the_use_of_clients_are_no_loss() -> None:
    deps = Session()
    unrecorded = UnrecordedData(snapshot(deps))
    deps.basket.notes.append("called")
    deps.basket.jobs.put(1)
    deps.basket._limit.release()
    deps.basket._connection = queue.Queue()
    assert not unrecorded.find_change()

    unrecorded = UnrecordedData(snapshot(deps))
    deps.basket._connection = None
    assert not unrecorded.find_change()

"""Whatever a step returns of the standard types comes back as it was, whatever its annotation says."""

import json
from collections import Counter, OrderedDict, defaultdict, deque
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from enum import Enum, Flag, IntEnum, StrEnum
from pathlib import Path, PurePosixPath, PureWindowsPath
from typing import Any, NamedTuple

from hypothesis import given
from hypothesis import strategies as st
from pydantic import BaseModel, RootModel

from coordinator.features.blobs.reference import VALUE_BYTES_MAX
from worker_agent.runtime.values.payloads import ResultType

Colour = Enum("Colour", {"RED": (255, 0, 0), "NONE": None})
Level = IntEnum("Level", ["LOW", "HIGH"])
Mood = StrEnum("Mood", ["GLAD", "SAD"])
Access = Flag("Access", ["READ", "WRITE"])


class Pair(NamedTuple):
    left: Any
    right: Any


@dataclass(frozen=True, slots=True)
class Box:
    content: Any


class Note(BaseModel):
    content: Any


class Items(RootModel[list[Any]]):
    pass


HUGE = 10**5_000
TEXTS = st.text(st.characters() | st.sampled_from("\ud83d\ude00\\"), max_size=5)
TAGS = st.sampled_from(["$models", "value", "Decimal", "tuple", "0"])
ZONES = st.one_of(
    st.sampled_from([None, UTC, timezone(timedelta(hours=-3.5)), timezone(timedelta(hours=1), "CET")]), st.timezones()
)
LEAVES = st.one_of(
    st.none(),
    st.booleans(),
    st.integers(),
    st.integers(-2, 2).map(lambda factor: factor * HUGE),
    st.floats(),
    st.complex_numbers(),
    st.decimals().filter(lambda each: not each.is_snan()),  # It cannot be hashed.
    st.fractions(),
    TEXTS,
    TAGS,
    st.binary(max_size=5),
    st.dates(),
    st.times(timezones=ZONES),
    st.datetimes(timezones=ZONES),
    st.timedeltas(),
    ZONES,
    st.uuids(),
    st.ip_addresses(),
    st.builds(range, st.integers(0, 9)),
    *(st.builds(kind, TEXTS) for kind in (Path, PurePosixPath, PureWindowsPath)),
    st.sampled_from([*Colour, *Level, *Mood, Access(0), Access(3)]),
)
KEYS = st.recursive(
    LEAVES, lambda inner: st.tuples(inner, inner) | st.frozensets(inner) | st.builds(Box, inner), max_leaves=3
)


def containers(inner: st.SearchStrategy[Any]) -> st.SearchStrategy[Any]:
    lists = st.lists(inner, max_size=3)
    dicts = st.dictionaries(KEYS, inner, max_size=3) | st.dictionaries(TAGS, inner, max_size=3)
    return st.one_of(
        lists,
        lists.map(tuple),
        lists.map(lambda items: deque(items, 5)),
        lists.map(Items),
        dicts,
        st.builds(OrderedDict, dicts),
        dicts.map(lambda items: defaultdict(list, items)),
        st.lists(KEYS, max_size=3).map(Counter),
        st.sets(KEYS, max_size=3),
        st.builds(Pair, inner, inner),
        st.builds(Box, inner),
        st.builds(Note, content=inner),
    )


VALUES = st.recursive(KEYS | st.binary(max_size=3).map(bytearray), containers, max_leaves=8)
PLAIN = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | st.text(),
    lambda inner: st.lists(inner) | st.dictionaries(st.text().filter(lambda key: key != "$models"), inner),
    max_leaves=8,
)
HINTS = st.sampled_from([Any, float, str, bytes, Decimal, datetime, list[Any], dict[str, Any], Box, Note, "Unknown"])


def result_type(hint: Any) -> ResultType:
    def function() -> None:
        pass

    function.__annotations__["return"] = hint
    return ResultType.of(function)


def outline(value: Any) -> Any:
    """Return something that is equal only for values with the same content and types. Unlike NaN, it equals itself."""
    content: Any
    if isinstance(value, dict):
        content = [outline(list(value.items())), getattr(value, "default_factory", None)]
    elif isinstance(value, list | tuple | deque):
        content = [list(map(outline, value)), getattr(value, "maxlen", None)]
    elif isinstance(value, set | frozenset):
        content = sorted(repr(outline(each)) for each in value)
    elif isinstance(value, Box | Note):
        content = outline(value.content)
    elif isinstance(value, Items):
        content = outline(value.root)
    else:
        content = hex(value) if type(value) is int else repr(value)
    return type(value), content


@given(VALUES, st.data())
def test_a_value_comes_back_as_it_was(value: Any, data: st.DataObject) -> None:
    """The first run and a replay get the same, with a right, a wrong or no annotation."""
    kind = result_type(data.draw(HINTS | st.just(type(value))))
    text, first = kind.store(value, "it", VALUE_BYTES_MAX)
    replayed = kind.decode(text.encode().decode())
    assert outline(first) == outline(replayed) == outline(value)


@given(VALUES)
def test_data_cannot_pose_as_a_stored_value(value: Any) -> None:
    """A step may return the JSON of another step's entry."""
    kind = result_type(Any)
    text, _ = kind.store(value, "it", VALUE_BYTES_MAX)
    _, restored = kind.store(json.loads(text), "it", VALUE_BYTES_MAX)
    assert outline(restored) == outline(json.loads(text))


@given(PLAIN)
def test_plain_json_is_stored_as_itself(value: Any) -> None:
    """People read it in a task's history."""
    for hint in (Any, type(value)):
        text, _ = result_type(hint).store(value, "it", VALUE_BYTES_MAX)
        assert text == json.dumps(value, ensure_ascii=False, separators=(",", ":"))

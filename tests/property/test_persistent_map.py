"""The map of the replicated state behaves like a sorted dict, whatever its history."""

from __future__ import annotations

import pickle

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from coordinator.core.machine.persistent_map import Map
from tests.support.examples import examples

keys = st.integers(0, 40)
values = st.sampled_from([None, "a", "b"])
steps = st.tuples(st.sampled_from(["set", "set", "delete", "iterate"]), st.integers(1, 3), keys, values)


@settings(max_examples=examples(200))
@given(st.dictionaries(keys, values), st.lists(steps, max_size=60))
def test_every_version_iterates_in_key_order(first, script) -> None:
    """Versions branch off earlier ones, which may or may not have been iterated, and none changes afterwards."""
    versions = [(Map(first), first)]
    for operation, age, key, value in script:
        rows, model = versions[-min(age, len(versions))]
        if operation == "set":
            versions.append((rows.set(key, value), model | {key: value}))
        elif operation == "iterate":
            assert list(rows) == sorted(model)
        elif key in model:
            versions.append((rows.delete(key), {each: model[each] for each in model if each != key}))
    latest, latest_model = versions[-1]
    for rows, model in reversed(versions):
        assert list(rows.items()) == sorted(model.items())
        assert list(rows.values()) == [rows[key] for key in rows]
        assert rows.all_values(bool) == all(model.values())
        assert (rows == latest) == (model == latest_model)
        assert (rows != latest) == (model != latest_model)
        assert hash(rows) == hash(Map(model))
        assert pickle.loads(pickle.dumps(rows)) == rows


def test_a_change_that_changes_nothing_keeps_the_identity() -> None:
    """Caches of the shard map and of the catalog depend on that."""
    row = object()
    rows = Map({"a": row})
    assert rows.set("a", row) is rows
    assert rows.update({"a": row}) is rows


def test_an_absent_key_is_not_a_value_of_none() -> None:
    """The indexes use maps to None as sets."""
    assert Map({1: None}) != Map({2: None})
    assert 1 in Map().set(1, None)
    assert Map({1: None}).get(1, "default") is None
    with pytest.raises(KeyError):
        Map({1: None}).delete(2)


def test_a_scan_after_a_few_changes_does_not_sort_anew() -> None:
    """Changes compare no keys, and the scan compares each about once. A full sort would take nine times as many."""
    comparisons = 0

    class Key(int):
        def __lt__(self, other) -> bool:
            nonlocal comparisons
            comparisons += 1
            return int(self) < int(other)

    rows = Map((Key(number), None) for number in range(0, 2_000, 2))
    rows = rows.set(Key(501), None).delete(Key(8))
    assert comparisons == 0
    assert len(list(rows)) == 1_000
    assert comparisons < 1_100

"""The shared ways to look at the fields of models and dataclasses."""

import itertools
import json
from collections import deque
from dataclasses import dataclass, field
from typing import Any

import numpy
import pytest
from pydantic import BaseModel, Field, RootModel

from coordinator.fleet.tasks.arguments import arguments_to_json
from coordinator.fleet.tasks.model_fields import holds_default
from coordinator.fleet.tasks.payloads import to_plain
from coordinator.fleet.tasks.unset_fields import ModelDict, find_unset
from worker_agent.runtime.values.default_fields import find_default_fields


class Order(BaseModel):
    price: float = 0
    tags: list[str] = Field(default_factory=list)
    sizes: list[int] = Field(default_factory=lambda: [1])
    twice: float = Field(default_factory=lambda fields: 2 * fields["price"])
    old: str = Field(default="", deprecated=True)


class Note(BaseModel, frozen=True):
    text: str = Field(default="", alias="Text")


@dataclass(slots=True)
class Parcel:
    content: Any
    labels: list[str] = field(default_factory=list)


def nested():
    return {
        "parcel": Parcel(Note()),
        "keys": {True: Note()},
        "root": RootModel[list[Note]]([Note()]),
        "queue": deque([Note()]),
        "read": ModelDict({"a": 1}, ["a"]),
    }


@pytest.mark.parametrize(
    ("order", "name", "is_equal", "is_exact"),
    [
        (Order(), "price", True, True),
        (Order(price=0), "price", True, False),
        (Order(price=1), "price", False, False),
        (Order(), "tags", True, True),
        (Order(tags=["a"]), "tags", False, False),
        (Order(), "sizes", True, False),
        (Order(price=2), "twice", True, False),
        (Order(), "old", True, True),
    ],
)
def test_an_exact_default_has_the_same_type_and_needs_no_factory_of_the_app(order, name, is_equal, is_exact):
    """Validation turns 0 into 0.0, which is equal, but has another digest."""
    assert holds_default(order, name) is is_equal
    assert holds_default(order, name, is_exact=True) is is_exact


def test_looking_for_a_steps_defaults_uses_up_no_id():
    """A replay would otherwise number its objects differently."""
    numbers = itertools.count()

    class Ticket(BaseModel):
        number: int = Field(default_factory=lambda: next(numbers))

    assert not holds_default(Ticket(), "number", is_exact=True)
    assert Ticket().number == 1


@pytest.mark.parametrize("is_exact", [False, True])
@pytest.mark.parametrize("size", [2, 3])
def test_an_array_is_never_taken_for_its_default(size, is_exact):
    """Comparing arrays gives an array, or raises if their shapes differ."""

    class Vector(BaseModel):
        values: Any = numpy.zeros(3)

    assert not holds_default(Vector(values=numpy.ones(size)), "values", is_exact=is_exact)


def test_the_stored_lists_of_unset_fields_keep_their_forms():
    """Results, arguments and the arguments of a task from before cluster version 3 each have their own."""
    by_key = {"Text": True}
    assert find_unset(nested()) == {
        "parcel": {"content": by_key},
        "keys": {"true": by_key},
        "root": {"0": by_key},
        "queue": {"0": by_key},
        "read": {"a": True},
    }
    by_name = {"text": True}
    older = {"parcel": {"content": by_name}, "keys": {"True": by_name}, "root": {"root": {"0": by_name}}}
    assert find_unset(nested(), by_name=True, is_strict=False) == older
    assert find_unset(nested(), by_name=True) == older | {"queue": {"0": by_name}, "read": {"a": True}}
    assert json.loads(arguments_to_json({"note": Note()}))["$unset"] == {"note": by_name}


def test_the_optional_inputs_of_a_step_keep_their_names():
    """Journals list them, without those inside a deque or a `RootModel`."""
    value = nested()
    found = find_default_fields(value, to_plain(value, converts_keys=True))
    assert sorted(each.name for each in found) == ["Note.Text", "Note.Text", "Parcel.labels"]

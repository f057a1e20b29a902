"""Which arguments count as the same for an idempotency key."""

from typing import Literal

import pytest
from pydantic import BaseModel

from coordinator.fleet.tasks.arguments import arguments_to_json
from worker_agent.tasks.rpc.arguments.digests import digest_arguments


class Refund(BaseModel):
    kind: Literal["refund"] = "refund"
    order: int


class Charge(BaseModel):
    kind: Literal["charge"] = "charge"
    order: int


class Patch(BaseModel):
    email: str | None = None
    tags: list[str] = []


def encode(value: object) -> str:
    return arguments_to_json({"a": value})


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ('{"a":1,"b":{"c":2,"d":3}}', '{ "b": {"d": 3, "c": 2},\n"a": 1 }'),
        ('{"a":"é/😀"}', r'{"a":"\u00e9\/\ud83d\ude00"}'),
        ('{"a":[1.0,-0.0,1e20,0.50]}', '{"a":[1,0,100000000000000000000,5e-1]}'),
        (encode([Patch()]), '{"a":[{}]}'),
        (encode(Refund(order=7)), '{"a":{"kind":"refund","order":7}}'),
        ('{"a":1,"$unset":7}', '{"a":1}'),
    ],
)
def test_the_spelling_of_arguments_makes_no_difference(first: str, second: str) -> None:
    assert digest_arguments(first) == digest_arguments(second)


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ('{"a":[1,2]}', '{"a":[2,1]}'),
        ('{"a":1}', '{"a":true}'),
        ('{"a":1}', '{"a":"1"}'),
        ('{"a":null}', "{}"),
        ('{"a":9007199254740993}', '{"a":9007199254740992}'),
        (encode(Refund(order=7)), encode(Charge(order=7))),
        (encode(Patch()), encode(Patch(email=None))),
        ('{"a":0,"$unset":{"a":true}}', "{}"),
    ],
)
def test_any_other_difference_counts(first: str, second: str) -> None:
    assert digest_arguments(first) != digest_arguments(second)


def test_the_stored_form_stays_as_it_is() -> None:
    """Another one would refuse the repeats of requests from before an upgrade."""
    assert digest_arguments('{"b":[0.1,null],"a":"é"}').hex() == "3d4b8989a1983321be2a667c"

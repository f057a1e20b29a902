"""Detecting that a tool has changed the object that an application hands to it."""

from __future__ import annotations

import queue
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

import pytest
from pydantic import BaseModel

from worker_agent.sdk.integrations.common.snapshot import first_change, snapshot


class Profile(BaseModel):
    name: str = "Ann"


@dataclass(slots=True)
class Seat:
    row: int = 1


@dataclass
class Deps:
    profile: Profile = field(default_factory=Profile)
    seats: dict[str, list[Seat]] = field(default_factory=lambda: {"out": [Seat()]})
    tags: set[str] = field(default_factory=set)
    client: queue.Queue[int] = field(default_factory=queue.Queue)

    def __post_init__(self) -> None:
        self.cycle = self

    @cached_property
    def lazy(self) -> object:
        return object()


@pytest.mark.parametrize(
    ("change", "path"),
    [
        (lambda deps: setattr(deps.profile, "name", "Bob"), ".profile.name"),
        (lambda deps: setattr(deps.seats["out"][0], "row", 2), ".seats['out'][0].row"),
        (lambda deps: deps.seats["out"].clear(), ".seats['out'][0]"),
        (lambda deps: deps.tags.add("new"), ".tags"),
        (lambda deps: setattr(deps, "client", queue.Queue()), ".client"),
        (lambda deps: deps.client.put(1), None),
        (lambda deps: deps.lazy, None),
        (lambda deps: setattr(deps.profile, "name", "ann".title()), None),
    ],
)
def test_a_change_is_found_unless_it_is_inside_a_library(change: Callable[[Any], object], path: str | None) -> None:
    before = snapshot(deps := Deps())
    change(deps)
    assert first_change(before, snapshot(deps)) == path

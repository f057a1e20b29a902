"""The blocking API derived from the asyncio API. test_examples.py also runs mypy on this file."""

from __future__ import annotations

import inspect
from collections.abc import AsyncGenerator
from contextlib import closing
from typing import Any, assert_type, get_args, get_origin
from unittest.mock import AsyncMock

import pytest

from coordinator.client import AsyncClusterClient, ClusterClient
from coordinator.common.rpc.blocking import Blocking, blocking, blocking_iterator
from coordinator.common.rpc.connection import BlockingNamespace
from coordinator.common.rpc.loop_thread import LoopThread


class AsyncHandle:
    async def result(self, *, default: int) -> int:
        return default

    async def stream(self) -> AsyncGenerator[int | None]:
        yield None
        yield 1


class Handle(Blocking[AsyncHandle]):
    result = blocking(AsyncHandle.result)
    stream = blocking_iterator(AsyncHandle.stream)


def test_handles_are_blocking_and_typed() -> None:
    """A handle blocks, mypy checks its arguments and results, and None does not end a stream."""
    with closing(LoopThread("test", AsyncMock())) as loop:
        handle = Handle(AsyncHandle(), loop)
        assert assert_type(handle.result(default=7), int) == 7
        assert list(handle.stream()) == [None, 1]
        with pytest.raises(TypeError):
            handle.result()  # type: ignore[call-arg]


VIEWS: list[type] = [*Blocking.__subclasses__(), *BlockingNamespace.__subclasses__()]
VIEWS.remove(BlockingNamespace)


def public(value: object) -> set[str]:
    """Return an object's public attribute names."""
    return {name for name in dir(value) if not name.startswith("_")}


def parameters(function: Any) -> list[str]:
    """Return them as text, because each generic function has type parameters of its own."""
    return [str(each) for each in inspect.signature(function).parameters.values()]


@pytest.mark.parametrize("view", VIEWS)
def test_every_method_has_a_blocking_form(view: Any) -> None:
    """Each blocking class has the methods and signatures of its asyncio class."""
    [wrapped] = get_args(view.__orig_bases__[0])
    wrapped = get_origin(wrapped) or wrapped
    assert public(view) == public(wrapped) - {"on_behalf_of"}  # Only a gateway needs that.
    for name, method in inspect.getmembers(wrapped, inspect.isfunction):
        if name in public(view):
            assert parameters(getattr(view, name)) == parameters(method)


def test_both_clients_have_the_same_namespaces() -> None:
    """A namespace added to one client must be added to the other. The exceptions are plumbing for workers."""
    assert public(ClusterClient(["m1:1"])) == public(AsyncClusterClient(["m1:1"])) - {
        "state_calls",
        "task_router",
        "master_connections",
        "worker_connections",
    }

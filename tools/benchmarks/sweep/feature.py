"""What a row of the sweep's table is made of."""

from __future__ import annotations

import inspect
from collections.abc import AsyncIterable, Callable, Coroutine, Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import aiohttp

RESULT_TIMEOUT_S = 120

type Operation = Callable[[Case], Coroutine[Any, Any, object]]


@dataclass(frozen=True)
class Feature:
    """One thing that users do, and how each interface does it. An operation raises unless it has done all its work."""

    name: str
    size: int
    """The usual size."""
    unit: str
    prepare: Operation | None = None
    """Creates the data, and is not measured."""
    only_reads: bool = False
    """Whether a case can be used again, also by other features with the same `prepare`."""
    python: Operation | None = None
    """Runs with each of the two clients."""
    is_async_only: bool = False
    """Whether `python` makes concurrent calls, which one thread of the blocking client cannot."""
    http: Operation | None = None
    cli: str = ""
    """The arguments of `clusterctl`, in which `{0}` is the case."""
    is_process_measured: bool = False
    """Whether the command also runs as a process of its own, with its imports."""
    handler: str = ""
    """The task of app.py that does the work. It takes the size, and returns how much it has done."""


@dataclass
class Case:
    """One use of a feature, by a user who has no other data."""

    user: str
    size: int
    file: Path
    """A path in a temporary directory."""
    client: Any
    """Either client. Pass its results through `done` or `collect`."""
    session: aiohttp.ClientSession
    task_ids: list[str] = field(default_factory=list)
    text: str = ""
    """Input that `prepare` has built."""

    def check(self, count: int) -> None:
        """Raise unless the whole size was handled."""
        if count != self.size:
            raise AssertionError(f"handled {count} of {self.size} for user {self.user}")

    def names(self) -> list[str]:
        """Return as many names as the size says."""
        return [f"n{number:05}" for number in range(self.size)]

    async def submit(self, task: str, **options: Any) -> Any:
        """Submit a task that takes the size, and return its handle."""
        return await done(self.client.tasks.submit(task, {"size": self.size}, user=self.user, **options))

    async def run(self, task: str) -> None:
        """Run a task that takes the size, and keep its id."""
        handle = await self.submit(task)
        self.check(await result_of(handle))
        self.task_ids = [handle.id]

    async def request(self, method: str, path: str, body: Any = None, **query: str | int) -> Any:
        """Call the gateway. Return the parsed response if it is JSON, and otherwise its bytes."""
        content: dict[str, Any] = {"data": body} if isinstance(body, str | bytes) else {"json": body}
        async with self.session.request(method, f"/v1/{path}", params=query, **content) as response:
            if not response.ok:
                raise AssertionError(f"{method} {path} returned {response.status}: {await response.text()}")
            return await (response.json() if response.content_type == "application/json" else response.read())


async def done(returned: Any) -> Any:
    """Return the result of a method of either client."""
    return await returned if inspect.isawaitable(returned) else returned


async def collect(items: Iterable[Any] | AsyncIterable[Any]) -> list[Any]:
    """Return the items of an iterator of either client."""
    return [item async for item in items] if isinstance(items, AsyncIterable) else list(items)


async def result_of(handle: Any) -> Any:
    """Wait for a task's result."""
    return await done(handle.result(RESULT_TIMEOUT_S))


def running(task: str) -> Operation:
    """Return an operation that runs a task of app.py."""
    return lambda case: case.run(task)

"""Clients that read and write user state on a real cluster during faults, and the history that they record.

A register is two keys of one user that are written and read together, which exposes partial writes. Each value is
written once, so a read identifies the write it saw. New keys are used every WINDOW_S, which keeps each history short
enough to check. All registers are read again at the end.

The history records acknowledged writes, writes with an unknown outcome, definitely rejected values, and successful
reads. A stale read may return any value that was ever written, but never a rejected one.
"""

from __future__ import annotations

import asyncio
import itertools
import random
import time
from dataclasses import dataclass, field

from coordinator.client import AsyncClusterClient
from coordinator.common.model.errors import CoordinatorError, DefiniteError
from coordinator.common.rpc.state.types import Put
from coordinator.common.tls.credentials import Credentials
from tests.sim.linearizability import Operation, find_violation

WINDOW_S = 5.0
USERS = 12
PAUSE_S_MAX = 0.02
CALL_S = 4.0
HASTY_CALL_S = 0.3
"""Shorter than a failover, so that some writes have an unknown outcome."""


@dataclass
class StateHistory:
    """The operations that the clients observed."""

    operations: list[Operation] = field(default_factory=list)
    denied: dict[bytes, str] = field(default_factory=dict)
    stale: list[tuple[str, bytes | None]] = field(default_factory=list)
    torn: list[str] = field(default_factory=list)
    """Reads in which the register's two keys disagreed."""
    errors: list[str] = field(default_factory=list)
    """The errors that patient clients received, with timestamps."""
    longest_s: float = 0.0
    """Duration of the longest successful call by a patient client."""

    def problem(self) -> str:
        """Describe the first violation, or return "" if there is none."""
        if self.torn:
            return f"half of a write was read: {self.torn}"
        for key, value in [*((one.key, one.value) for one in self.operations if not one.is_write), *self.stale]:
            if isinstance(value, bytes) and value in self.denied:
                return f"{value!r} of {key} was read, though it was definitely not written: {self.denied[value]}"
        violation = find_violation(self.operations)
        return "" if violation is None else "not linearizable:\n" + "\n".join(str(one) for one in violation)

    def stats(self) -> str:
        """Summarize the operation counts."""
        writes = [one for one in self.operations if one.is_write]
        unknown = sum(one.returned == float("inf") for one in writes)
        return (
            f"{len(writes) - unknown} writes acknowledged, {unknown} of unknown outcome, {len(self.denied)} denied, "
            f"{len(self.operations) - len(writes)} reads, {len(self.stale)} stale ones, {len(self.errors)} errors of "
            f"patient clients, longest call {self.longest_s:.2f} s"
        )


class StateClients:
    """The clients of one cluster, which run until stopped. The `hasty` ones use a short timeout."""

    def __init__(
        self, addresses: list[str], credentials: Credentials | None, seed: int, *, patient: int = 4, hasty: int = 2
    ) -> None:
        self.history = StateHistory()
        self._numbers = itertools.count()
        self._began_s = time.monotonic()
        self._clients = [
            AsyncClusterClient(
                addresses, credentials=credentials, timeout_s=CALL_S if number < patient else HASTY_CALL_S
            )
            for number in range(patient + hasty)
        ]
        self._patient = patient
        self._seed = seed

    async def run(self, until: asyncio.Event) -> None:
        """Run all clients until the event is set."""
        await asyncio.gather(*(self._work(number, until) for number in range(len(self._clients))))

    async def read_all(self) -> None:
        """Read every register that was ever written, to expose lost writes."""
        registers = sorted({one.key for one in self.history.operations if one.is_write})
        for register in registers:
            await self._read(self._clients[0], register, stale=False)

    async def close(self) -> None:
        """Close all clients."""
        await asyncio.gather(*(client.close() for client in self._clients))

    def _key(self, rng: random.Random) -> str:
        window = int((time.monotonic() - self._began_s) / WINDOW_S)
        return f"user-{rng.randrange(USERS)}/{window}"

    async def _work(self, number: int, until: asyncio.Event) -> None:
        rng = random.Random(f"{self._seed} {number}")
        client, is_patient = self._clients[number], number < self._patient
        while not until.is_set():
            key, choice = self._key(rng), rng.random()
            began_s = time.monotonic()
            try:
                if choice < 0.5:
                    await self._write(client, key)
                else:
                    await self._read(client, key, stale=choice > 0.95)
                if is_patient:
                    self.history.longest_s = max(self.history.longest_s, time.monotonic() - began_s)
            except CoordinatorError as error:
                if is_patient:
                    at_s = time.monotonic() - self._began_s
                    self.history.errors.append(f"{at_s:.2f} s: {key}: {type(error).__name__}: {error}")
            await asyncio.sleep(rng.uniform(0.0, PAUSE_S_MAX))

    async def _write(self, client: AsyncClusterClient, register: str) -> None:
        user, key = register.split("/")
        value = f"{next(self._numbers)}".encode()
        called = time.monotonic()
        try:
            await client.state.write(user, [Put(key, value), Put(f"{key} again", value)])
        except DefiniteError as error:
            self.history.denied[value] = str(error)
            raise
        except CoordinatorError:
            self.history.operations.append(Operation(register, True, value, called))
            raise
        self.history.operations.append(Operation(register, True, value, called, time.monotonic()))

    async def _read(self, client: AsyncClusterClient, register: str, *, stale: bool) -> None:
        user, key = register.split("/")
        called = time.monotonic()
        found = await client.state.get_many(user, [key, f"{key} again"], stale=stale)
        value = found[key].value if key in found else None
        if [entry.value for entry in found.values()] != ([] if value is None else [value, value]):
            self.history.torn.append(f"{register}: {found}")
        if stale:
            self.history.stale.append((register, value))
        else:
            self.history.operations.append(Operation(register, False, value, called, time.monotonic()))

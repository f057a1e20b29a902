"""Clients of the simulated cluster. Like coordinator/client, they find a user's primary in the shard map.

A client fetches the map from the leader or another master, and again when a worker does not respond or is not the
primary. A redirect hint takes priority over the map. Operations and their history work as in replica/clients.py. Each
register is the only key of its own user.
"""

from __future__ import annotations

import random
from bisect import bisect_right
from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING

from coordinator.api.v1 import state_pb2
from coordinator.common.model import Shard, key_hash
from coordinator.common.model.errors import VersionConflict
from coordinator.core.machine.state import State
from tests.sim.cluster.transports import decode_error
from tests.sim.linearizability import Operation
from tests.sim.replica import clients
from tests.sim.replica.clients import ATTEMPT_S_MAX, ATTEMPTS_MAX
from tests.sim.replica.store import KEY
from tests.sim.replica.worker import Reply, Request
from worker_agent.cluster.state.routing import ShardHint

if TYPE_CHECKING:
    from tests.sim.cluster.master import Master
    from tests.sim.cluster.world import WorkerSide, World

FETCH_S_MAX = 0.4
STALE_SHARE = 0.2
"""Share of the maps fetched from a random master. A stale map only costs a redirect."""


class Table:
    """The shards of one state, ordered by range."""

    def __init__(self, state: State) -> None:
        self.index = state.index
        self._shards = sorted(state.shards.values(), key=lambda shard: shard.lo)
        self._lows = [shard.lo for shard in self._shards]

    def locate(self, hashed: int) -> Shard | None:
        """Return the shard that contains a hash."""
        return self._shards[bisect_right(self._lows, hashed) - 1] if self._shards else None


class Client(clients.Client):
    """A client that runs one operation at a time. Here a request's shard_id holds the number of its user."""

    _world: WorkerSide

    def __init__(self, world: WorkerSide, name: str, rng: random.Random) -> None:
        self._table: Table | None = None
        self._versions: dict[str, int] = {}
        """The version of each value seen. Values are unique, so comparing versions is comparing values."""
        super().__init__(world, name, rng)

    @property
    def _cluster(self) -> World:
        return self._world.cluster

    def _begin(self) -> None:
        if self.is_stopped:
            return
        world, rng = self._world, self._rng
        number = rng.randrange(len(world.registers))
        register = world.registers[number]
        self._numbers += 1
        self._attempts_left, self._may_be_applied = ATTEMPTS_MAX, False
        if rng.random() < 0.45:
            self._attempts_left = 4
            self._ask(Request(number, register))
            return
        request_id = f"{self._name}-{self._numbers}@{register}"
        value = f"v-{self._name}-{self._numbers}" if rng.random() < 0.85 else None
        request = Request(number, register, True, value, request_id)
        operation = Operation(register, True, request.value, world.now_s, client=self._name)
        if rng.random() < 0.3 and register in self._seen:
            request = replace(request, is_conditional=True, expected=self._seen[register])
            operation = replace(operation, expected=request.expected)
        world.ledger.writes[request_id] = operation
        self._ask(request)

    # The map

    def _fetch(self, then: Callable[[], None]) -> None:
        """Fetch the map and call `then`. Keep the old map if no master responds."""
        cluster, rng = self._cluster, self._rng
        leader = cluster.leader()
        is_stale = leader is None or rng.random() < STALE_SHARE
        target = cluster.masters[rng.choice(cluster.ids)] if leader is None or is_stale else leader
        is_done: list[bool] = []

        def came(state: State | None) -> None:
            if not is_done:
                is_done.append(True)
                if state is not None and state.shards and (self._table is None or state.index >= self._table.index):
                    self._table = cluster.table_of(state)
                then()

        def answered(state: State | None) -> None:
            cluster.at(target.time_s() + self._world.net.delay_s(), lambda: came(state))

        def ask(master: Master) -> None:
            if is_stale:
                answered(master.consensus_now.state)
            else:
                master.read(lambda state, error: answered(state))

        cluster.after(self._world.net.delay_s(), lambda: target.enqueue(ask))
        cluster.after(FETCH_S_MAX, lambda: came(None))

    # Attempts

    def _ask(self, request: Request) -> None:
        if self._table is None:
            self._fetch(lambda: self._send(request))
        else:
            self._send(request)

    def _send(self, request: Request) -> None:
        world, cluster = self._world, self._cluster
        self._attempt += 1
        self._attempts_left -= 1
        attempt, called_s = self._attempt, world.now_s
        shard = self._table.locate(key_hash(request.register)) if self._table is not None else None
        hint = self._hints.get(request.shard_id, "")
        name = hint or (shard.primary if shard is not None else "")
        if not name:
            world.after(0.0, lambda: self._answered(request, Reply(sequence=-1), attempt, called_s, ""))
            return
        target = cluster.workers.workers[name]

        def back(reply: Reply) -> None:
            world.after(world.net.delay_s(), lambda: self._answered(request, reply, attempt, called_s, name))

        known = ShardHint(shard.id, shard.epoch) if shard is not None else ShardHint()
        if target.is_up:
            target.ask(
                self._encode(request), ATTEMPT_S_MAX, known, lambda outcome: back(self._decode(request, outcome))
            )
        else:
            back(Reply(sequence=-1))
        world.after(ATTEMPT_S_MAX, lambda: self._expire(request, attempt))

    def _encode(self, request: Request) -> state_pb2.Operation:
        if not request.is_write:
            return state_pb2.Operation(read=state_pb2.ReadRequest(user=request.register, keys=[KEY]))
        mutation = state_pb2.Mutation(key=KEY, delete=True)
        if request.value is not None:
            mutation.put = request.value.encode()
        if request.is_conditional:
            mutation.expected_version = self._versions[request.expected] if request.expected else 0
        write = state_pb2.WriteRequest(user=request.register, mutations=[mutation], request_id=request.request_id)
        return state_pb2.Operation(write=write)

    def _decode(self, request: Request, outcome: state_pb2.OperationOutcome) -> Reply:
        error = decode_error(outcome)
        value, version = request.value, outcome.write.version
        if isinstance(error, VersionConflict):
            version = error.found_version
            value = self._world.checks.writes[request.register, version].effects[0].value.decode() if version else None
        elif error is not None:
            return Reply(error=error)
        for item in outcome.read.items:
            value, version = item.value.decode(), item.version
        if value is not None:
            self._versions[value] = version
        return Reply(value, version, is_conflict=error is not None)

    def _again(self, request: Request) -> None:
        if self._attempts_left > 0 and not self.is_stopped and request.shard_id not in self._hints:
            # Without a hint, assume that the map is stale.
            self._attempt += 1
            waiting = self._attempt
            pause_s = self._rng.uniform(0.01, 0.2)
            self._world.after(pause_s, lambda: self._fetch(lambda: self._go_on(request, waiting)))
            return
        super()._again(request)

    def _go_on(self, request: Request, waiting: int) -> None:
        if waiting != self._attempt:
            return
        if self.is_stopped:
            super()._again(request)
        else:
            self._send(request)

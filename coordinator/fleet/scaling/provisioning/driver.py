"""Run the planner on the leader: observe, plan, commit, and only then call the provisioner."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from coordinator.api.v1.cluster_pb2 import CONSISTENCY_LINEARIZABLE
from coordinator.api.v1.command_pb2 import Command
from coordinator.api.v1.enrolment_types_pb2 import WorkerConstraints
from coordinator.api.v1.provisioning_types_pb2 import ReplaceInstance
from coordinator.common.config.gateway import TLS_VARIABLE
from coordinator.common.model.errors import CoordinatorError
from coordinator.common.runtime.join_token import JOIN_TOKEN_VARIABLE
from coordinator.common.runtime.stopping import is_stopping
from coordinator.common.runtime.threads import in_thread
from coordinator.common.runtime.ticks import IDLE_INTERVAL_S
from coordinator.core.machine.state import State
from coordinator.core.serving import Master
from coordinator.features.auth.enrolment.signing import read_ca_hash
from coordinator.features.auth.enrolment.token import JoinToken
from coordinator.features.policy.machine import effective_config
from coordinator.fleet.scaling.provisioning.calls import Calls
from coordinator.fleet.scaling.provisioning.machine import MANAGED_INSTANCES, MANAGED_POOLS
from coordinator.fleet.scaling.provisioning.model import Phase
from coordinator.fleet.scaling.provisioning.planner import PlannerInputs, PoolPlanner
from coordinator.fleet.scaling.provisioning.provisioners.interface import (
    CALL_TIMEOUT_S,
    PoolScope,
    Provisioner,
    make_provisioner,
)
from coordinator.fleet.tasks.catalog import INSTANCES
from coordinator.fleet.tasks.model import DEFAULT_SLOTS

ROUND_S, SETTLED_ROUND_S = 0.5, 2.0
LIST_S, SETTLED_LIST_S = 1.0, 10.0
RETRY_S = 5.0
"""The delay before a list or stop call is repeated."""

_log = logging.getLogger(__name__)


async def replace_instance(master: Master, instance_id: str, reason: str) -> None:
    """Have a new instance started and then this one drained. Idempotent. Raises Refused if it is not managed."""
    await master.submit(Command(replace_instance=ReplaceInstance(id=instance_id, reason=reason)), "", None)


class Reconciler:
    """Keeps every managed pool at its desired size, for one leader term."""

    def __init__(self, master: Master, provisioner: Callable[[PoolScope], Provisioner] = make_provisioner) -> None:
        self._master = master
        self._make_provisioner = provisioner
        self._desired: dict[str, int] = {}
        self._pools: dict[str, _PoolDriver] = {}
        self._wake = asyncio.Event()
        self._problem = ""

    def set_desired(self, counts: Mapping[str, int]) -> None:
        """Set the number of managed instances by pool. A pool that is omitted keeps its last count."""
        desired = {pool: max(count, 0) for pool, count in counts.items()}
        if desired != self._desired:
            self._desired = desired
            self._wake.set()

    async def run(self) -> None:
        """Reconcile until cancelled."""
        while True:
            self._wake.clear()
            await self.reconcile()
            with suppress(TimeoutError):
                is_settled = all(pool.is_settled for pool in self._pools.values())
                round_s = SETTLED_ROUND_S if is_settled else ROUND_S
                is_used = self._pools or self._desired
                async with asyncio.timeout(round_s if is_used else IDLE_INTERVAL_S):
                    await self._wake.wait()

    async def reconcile(self) -> None:
        """Run one round for every pool. A round that cannot be committed is logged and has no effect."""
        if await in_thread(is_stopping, Path(self._master.config.data_directory)):
            return
        problem = ""
        try:
            state = await self._master.read(CONSISTENCY_LINEARIZABLE, None)
        except CoordinatorError:
            return  # This master is about to lose its leadership.
        if not state.cluster_id:
            return
        counts = {pool.name: pool.desired for pool in MANAGED_POOLS.sorted_rows(state)} | self._desired
        for name, desired in counts.items():
            if name not in self._pools:
                scope = PoolScope(self._master.config, state.cluster_id, name, machine=self._master.machine)
                self._pools[name] = _PoolDriver(self._master, scope, self._make_provisioner(scope))
            try:
                await self._pools[name].reconcile(state, desired)
            except CoordinatorError as error:
                problem = f"cannot update the instances of pool {name}: {error}"
        if problem and problem != self._problem:
            _log.warning("%s; retrying", problem)
        self._problem = problem


class _PoolDriver:
    """Reconciles one pool: commits its plans, calls its provisioner, and keeps the latest results of those calls."""

    def __init__(self, master: Master, scope: PoolScope, provisioner: Provisioner) -> None:
        self._master = master
        self._scope = scope
        self._provisioner = provisioner
        settings = scope.settings
        heartbeat_s = scope.config.session.for_worker(is_stateless=True).heartbeat_s
        self._planner = PoolPlanner(
            scope.pool, settings.start_timeout_s, settings.app, scope.config.worker.app, heartbeat_s=heartbeat_s
        )
        self._starts, self._stops, self._lists = Calls[None](), Calls[None](), Calls[Mapping[str, str]]()
        self._listed: Mapping[str, str] | None = None
        self._listed_at_s = -math.inf
        self._list_error = ""
        self._start_results: dict[str, str] = {}
        self._stopped: dict[str, tuple[float, str]] = {}
        """When each instance's latest stop call ended, and its error."""
        self.is_settled = False

    async def reconcile(self, state: State, desired: int) -> None:
        now_s = self._master.clock.monotonic()
        plan = self._planner.plan(state, desired, self._observe(state, now_s), self._master.clock.wall_ms())
        self.is_settled = plan.is_settled
        if plan.update is not None:
            tokens = {name: JoinToken() for name in plan.start}
            for name, token in tokens.items():
                ttl_s = self._scope.settings.start_timeout_s
                plan.update.tokens.add(
                    public_key=token.public_key,
                    node_id=name,
                    uses=1,
                    ttl_s=ttl_s,
                    constraints=WorkerConstraints(pools=[self._scope.pool], gateway=True),
                )
            command = Command(update_instances=plan.update, cause=f"provisioning/{self._scope.pool}/{state.index}")
            await self._master.submit(command, "", None)
            defaults = self._default_variables(state)
            for name, token in tokens.items():
                self._starts.add(name, partial(self._start, name, plan.update.pool.app, token, defaults=defaults))
        self._stopped = {name: self._stopped[name] for name in plan.stop if name in self._stopped}
        for name in plan.stop:
            if name not in self._stopped or now_s - self._stopped[name][0] >= RETRY_S:
                self._stops.add(name, partial(self._provisioner.stop, name))
        interval_s = SETTLED_LIST_S if plan.is_settled else RETRY_S if self._list_error else LIST_S
        if now_s - self._listed_at_s >= interval_s:
            self._lists.add("", self._provisioner.list)
        for calls in (self._starts, self._stops, self._lists):
            calls.launch(now_s)

    def _observe(self, state: State, now_s: float) -> PlannerInputs:
        for listing in self._lists.collect().values():
            self._listed, self._list_error, self._listed_at_s = listing.result, listing.error, listing.started_s or 0
        if self._lists.longest_s(now_s) > CALL_TIMEOUT_S:
            self._listed, self._list_error = None, f"listing instances takes more than {CALL_TIMEOUT_S:g} s"
        self._stopped |= {name: (now_s, call.error) for name, call in self._stops.collect().items()}
        starting = {row.id for row in MANAGED_INSTANCES.of(state).values() if row.phase is Phase.STARTING}
        results = self._start_results | {name: call.error for name, call in self._starts.collect().items()}
        self._start_results = {name: error for name, error in results.items() if name in starting}
        for name in self._starts.pending.keys() - starting:
            self._starts.cancel(name)
        stop_errors = (f"cannot stop {name}: {error}" for name, (_, error) in self._stopped.items() if error)
        error = self._list_error or next(stop_errors, "")
        return PlannerInputs(self._master.heartbeat, self._listed, self._starts.pending, self._start_results, error)

    def _default_variables(self, state: State) -> dict[str, str]:
        """Return the settings of a new instance that `provisioner.environment` may override."""
        variables = {}
        if _has_tls_gateway(state):
            variables[TLS_VARIABLE] = "true"
        config = effective_config(self._scope.config, state)
        scaling = config.scaling.pool(self._scope.pool)
        if scaling and scaling.policy == "rules" and not config.worker.slots:
            # The thresholds of that policy, such as a queue of 100, are meant for instances of this size.
            variables["CLUSTER__WORKER__SLOTS"] = str(DEFAULT_SLOTS)
        return variables

    def _start(self, instance_id: str, app: str, token: JoinToken, *, defaults: Mapping[str, str]) -> None:
        config = self._scope.config
        environment = {
            **defaults,
            **dict(self._scope.settings.environment),
            "WORKER_AGENT_ID": instance_id,
            "WORKER_AGENT_JOIN": ",".join(each.http_address for each in self._master.config.masters),
            JOIN_TOKEN_VARIABLE: replace(token, ca_hash=read_ca_hash(config)).encode(),
            "WORKER_AGENT_APP": app,
            "WORKER_AGENT_POOL": self._scope.pool,
            "WORKER_AGENT_STATELESS": "true",
        }
        self._provisioner.start(instance_id, environment)


def _has_tls_gateway(state: State) -> bool:
    """Return whether a shard worker serves HTTPS, which it may have from a file or variable that the masters lack.

    Stateless workers do not count, or they would pass TLS on to each other after the operator has turned it off.
    """
    nodes = (state.nodes.get(each.id) for each in INSTANCES.of(state).values() if each.gateway_tls)
    return any(node is not None and not node.is_stateless for node in nodes)

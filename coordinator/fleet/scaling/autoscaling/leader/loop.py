"""Run the autoscaler on the leader: read metrics, commit decisions, and pass committed sizes to the reconciler."""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from functools import partial

from coordinator.api.v1.cluster_pb2 import CONSISTENCY_STALE
from coordinator.api.v1.command_pb2 import Command
from coordinator.api.v1.scaling_types_pb2 import DeletePoolScale
from coordinator.common.config.sections.provisioner import ProvisionerSettings
from coordinator.common.config.sections.scaling import PoolScalingSettings
from coordinator.common.metrics.registry import Subject
from coordinator.common.model.errors import CoordinatorError, Refused
from coordinator.core.machine.state import State
from coordinator.core.serving import Master, wait_out_hold
from coordinator.features.policy.machine import effective_config
from coordinator.fleet.monitoring.monitor import Monitor
from coordinator.fleet.scaling.autoscaling import prediction
from coordinator.fleet.scaling.autoscaling.deciding.autoscaler import Autoscaler
from coordinator.fleet.scaling.autoscaling.deciding.inputs import ScalingInputs
from coordinator.fleet.scaling.autoscaling.leader.fleets import FleetCache
from coordinator.fleet.scaling.autoscaling.leader.forecasts import PoolForecasts
from coordinator.fleet.scaling.autoscaling.leader.surroundings import SurroundingsMeter
from coordinator.fleet.scaling.autoscaling.machine import POOL_SCALES, require_scale
from coordinator.fleet.scaling.autoscaling.model import Decision
from coordinator.fleet.scaling.autoscaling.pool_names import find_unknown_pools
from coordinator.fleet.scaling.autoscaling.requests import commit_decision
from coordinator.fleet.scaling.provisioning.driver import Reconciler, replace_instance
from coordinator.fleet.scaling.provisioning.machine import MANAGED_POOLS
from coordinator.fleet.tasks.catalog import POOLS

INTERVAL_S = 1.0
UNSCALED_PAUSE_S = 4.0
"""The extra pause between checks of the settings while no pool is autoscaled, so that an idle master sleeps."""
STARTUP_GRACE_S = 15.0
"""How long a new leader waits for a pool's workers to report before it starts instances in their place."""

_log = logging.getLogger(__name__)


class ScalingLeader:
    """Runs every pool's autoscaler while this master leads. Get it with `master.shared(ScalingLeader)`."""

    def __init__(self, master: Master) -> None:
        self._master = master
        self._monitor = master.shared(Monitor)
        self._fleets = FleetCache()
        self._surroundings = SurroundingsMeter(master)
        self.decisions: dict[str, Decision] = {}
        """The latest evaluation of each pool in this term."""
        self.forecasts = PoolForecasts(master)
        self._settings: dict[str, PoolScalingSettings] = {}
        self._autoscalers: dict[str, Autoscaler] = {}
        self._managed_sizes: dict[str, int] = {}
        """How many instances the reconciler has been told to run in each pool."""

    async def run(self) -> None:
        """Scale the configured pools until cancelled at the end of the term."""
        self.decisions.clear()
        self.forecasts.clear()
        self._settings.clear()
        self._autoscalers.clear()
        self._managed_sizes.clear()
        # A cluster restored from a backup would start instances, and stop those of the original cluster.
        await wait_out_hold(self._master)
        reconciler = Reconciler(self._master)
        async with asyncio.TaskGroup() as group:
            group.create_task(reconciler.run())
            group.create_task(self.forecasts.run())
            await self._scale_pools(reconciler)

    async def _state(self) -> State:
        # A decision from an outdated row is refused by its revision, so no read barrier is needed.
        return await self._master.read(CONSISTENCY_STALE, None)

    async def _scale_pools(self, reconciler: Reconciler) -> None:
        grace_ends_s = self._master.clock.monotonic() + STARTUP_GRACE_S
        while True:
            await asyncio.sleep(INTERVAL_S)
            state = await self._state()
            self._follow_settings(state)
            if not self._autoscalers and not POOL_SCALES.of(state):
                await asyncio.sleep(UNSCALED_PAUSE_S)
                continue
            is_in_grace = self._master.clock.monotonic() < grace_ends_s
            await self._run_round(state, reconciler, is_in_grace=is_in_grace)

    async def _run_round(self, state: State, reconciler: Reconciler, *, is_in_grace: bool) -> None:
        self._surroundings.start_round()
        unknown = find_unknown_pools(self._master.config, state, self._autoscalers)
        for pool in sorted({*self._autoscalers, *POOL_SCALES.of(state)}):
            try:
                if pool in unknown:
                    self._stop_unknown_pool(state, pool, reconciler)
                elif pool in self._autoscalers:
                    await self._scale_pool(state, pool, reconciler, is_in_grace=is_in_grace)
                elif not is_in_grace:  # Its table was removed.
                    await self._master.submit(Command(delete_pool_scale=DeletePoolScale(pool=pool)), "", None)
            except CoordinatorError as error:
                _log.info("pool %s: scaling decision failed and will be made again: %s", pool, error)
            await asyncio.sleep(0)  # Let Raft run between pools.

    def _stop_unknown_pool(self, state: State, pool: str, reconciler: Reconciler) -> None:
        self._withdraw(pool)
        # Instances may have been started before any worker had registered the app.
        if pool in self._managed_sizes or pool in MANAGED_POOLS.of(state):
            self._managed_sizes[pool] = 0
            reconciler.set_desired(self._managed_sizes)

    async def _scale_pool(self, state: State, pool: str, reconciler: Reconciler, *, is_in_grace: bool) -> None:
        if is_in_grace and pool not in self._managed_sizes and self._is_awaiting_workers(state, pool):
            if pool in POOL_SCALES.of(state):
                await self._publish(pool)  # Without its desired size, an empty pool would look healthy.
            return
        await self._evaluate(pool, self._autoscalers[pool])
        self._managed_sizes[pool] = await self._publish(pool)
        reconciler.set_desired(self._managed_sizes)

    def _follow_settings(self, state: State) -> None:
        """Create, replace or remove each pool's autoscaler to match the current scaling settings.

        A pool whose settings have changed loses its averages and timers, as after a failover. Its cooldowns are kept in
        Raft.
        """
        previous = self._settings
        self._settings = {each.name: each for each in effective_config(self._master.config, state).scaling.pools}
        for pool in previous.keys() - self._settings.keys():
            del self._autoscalers[pool]
            self.forecasts.drop(pool)
            self._withdraw(pool)
        for pool, settings in self._settings.items():
            before = previous.get(pool)
            if settings != before:
                self._autoscalers[pool] = Autoscaler(settings)
            if before and before.forecast != settings.forecast:
                self.forecasts.drop(pool)
            self.forecasts.add(settings)

    def _withdraw(self, pool: str) -> None:
        """Remove the decision and the metrics of a pool that is not being scaled."""
        self.decisions.pop(pool, None)
        self._monitor.explain(Subject("pool", pool), "refusal_rate", "")
        self._monitor.publish(
            Subject("pool", pool),
            desired_instances=None,
            pending_instances=None,
            start_failures=None,
            scale_out_blocked=None,
        )

    def _provisioner(self, pool: str) -> ProvisionerSettings:
        config = self._master.config
        return next((each for each in config.provisioners if each.pool == pool), config.provisioner)

    def _is_awaiting_workers(self, state: State, pool: str) -> bool:
        """Return whether workers may be about to report for a pool, as after a restart of the whole cluster."""
        if self._provisioner(pool).app and pool not in POOLS.of(state):
            return False  # A new pool has no metrics until its first instance starts.
        return "busy_slots" not in self._monitor.values(Subject("pool", pool))

    async def _evaluate(self, pool: str, autoscaler: Autoscaler) -> None:
        state = await self._state()
        subject = Subject("pool", pool)
        scale = POOL_SCALES.of(state).get(pool)
        status, fleet = self._fleets.get(state, pool)
        seen = ScalingInputs(
            now_s=self._master.clock.monotonic(),
            wall_ms=self._master.clock.wall_ms(),
            metrics=self._monitor.values(subject),
            fleet=fleet,
            forecast=prediction.trusted_slots(self.forecasts.latest.get(pool)),
            window=partial(self._monitor.window, subject),
            around=self._surroundings.measure(state, status, self._provisioner(pool)),
        )
        decision = autoscaler.decide(scale, seen)
        is_blocked = autoscaler.is_blocked(decision)
        self._monitor.publish(subject, scale_out_blocked=None if is_blocked is None else float(is_blocked))
        self._monitor.explain(subject, "refusal_rate", autoscaler.describe_limit(decision))
        if autoscaler.should_record(scale, decision, seen.now_s):
            await commit_decision(self._master, pool, scale.revision if scale else 0, decision)
        self.decisions[pool] = decision
        if decision.replaces_all:
            # If a failover interrupts this, the next leader repeats the decision after the backoff.
            for instance_id in status.ready:
                with suppress(Refused):  # The instance is already gone.
                    await replace_instance(self._master, instance_id, decision.reason)

    async def _publish(self, pool: str) -> int:
        """Publish a pool's committed size as a metric, and return how many instances the provisioner must run."""
        state = await self._state()
        scale = require_scale(state, pool)
        status = self._fleets.get(state, pool).status
        failures = status.failures if status.is_failing else 0
        # Successors of crashed instances are not pending: they stand for lost capacity.
        start_timeout_ms = self._provisioner(pool).start_timeout_s * 1_000
        added = scale.added_since(self._master.clock.wall_ms() - start_timeout_ms)
        # This includes instances that the reconciler has not started yet.
        missing = max(0, scale.desired - len(status.ready) - len(status.unmanaged))
        pending = 0 if failures else min(added, missing)
        self._monitor.publish(
            Subject("pool", pool), desired_instances=scale.desired, pending_instances=pending, start_failures=failures
        )
        return max(0, scale.desired - len(status.unmanaged))

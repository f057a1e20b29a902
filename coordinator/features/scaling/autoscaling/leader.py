"""Run the autoscaler on the leader: read metrics, commit decisions, and pass committed sizes to the reconciler."""

from __future__ import annotations

import asyncio
import logging
import operator
from contextlib import suppress
from functools import partial

import psutil

from coordinator.api.v1.cluster_pb2 import CONSISTENCY_STALE
from coordinator.api.v1.command_pb2 import Command
from coordinator.api.v1.scaling_pb2 import DemandForecast
from coordinator.api.v1.scaling_types_pb2 import DeletePoolScale
from coordinator.common.model.errors import CoordinatorError, Refused
from coordinator.core.machine.shard_summary import summarize_shards
from coordinator.core.machine.state import State
from coordinator.core.serving import Master, wait_out_hold
from coordinator.features.monitoring.monitor import Monitor
from coordinator.features.monitoring.registry import Subject
from coordinator.features.policy.machine import effective_config
from coordinator.features.scaling.autoscaling import prediction
from coordinator.features.scaling.autoscaling.autoscaler import Autoscaler, ScalingInputs
from coordinator.features.scaling.autoscaling.limits import Fleet
from coordinator.features.scaling.autoscaling.machine import CLUSTER_VERSION, POOL_SCALES, require_scale
from coordinator.features.scaling.autoscaling.model import Decision
from coordinator.features.scaling.autoscaling.obstacles import Surroundings
from coordinator.features.scaling.autoscaling.pool_names import find_unknown_pools
from coordinator.features.scaling.autoscaling.requests import commit_decision, describe_fleet
from coordinator.features.scaling.autoscaling.settings import PoolScalingSettings
from coordinator.features.scaling.provisioning.driver import Reconciler, replace_instance
from coordinator.features.scaling.provisioning.machine import MANAGED_INSTANCES, MANAGED_POOLS
from coordinator.features.scaling.provisioning.settings import ProvisionerSettings
from coordinator.features.scaling.provisioning.status import PoolStatus, pool_status
from coordinator.features.tasks.catalog import INSTANCES, POOLS

INTERVAL_S = 1.0
UNSCALED_PAUSE_S = 4.0
"""Without an autoscaled pool, the leader only looks for a newly applied table, so that an idle master sleeps."""
STARTUP_GRACE_S = 15.0
"""How long a new leader waits for a pool's workers to report before it starts instances in their place."""
LOCAL_PROVISIONERS = ("local", "windows-service")

_log = logging.getLogger(__name__)


class _FleetCache:
    """Keeps each pool's summary until membership changes, because building one scans every instance."""

    def __init__(self) -> None:
        self._sources: tuple[object, ...] = (None,)
        self._pools: dict[str, tuple[PoolStatus, Fleet]] = {}

    def get(self, state: State, pool: str) -> tuple[PoolStatus, Fleet]:
        sources = (state.nodes, INSTANCES.of(state), MANAGED_INSTANCES.of(state), MANAGED_POOLS.of(state))
        if not all(map(operator.is_, sources, self._sources)):
            self._sources, self._pools = sources, {}
        if pool not in self._pools:
            status = pool_status(state, pool)
            self._pools[pool] = status, describe_fleet(state, status)
        return self._pools[pool]


class _HostCpu:
    """The use of this machine's cores. `psutil.cpu_percent` would share its interval with the health endpoint."""

    def __init__(self) -> None:
        self.percent = 0.0
        self._busy_s = 0.0
        self._total_s = 0.0

    def sample(self) -> None:
        times = psutil.cpu_times()
        total_s = sum(times)
        busy_s = total_s - times.idle - getattr(times, "iowait", 0)
        if total_s > self._total_s:
            self.percent = 100 * (busy_s - self._busy_s) / (total_s - self._total_s)
        self._busy_s = busy_s
        self._total_s = total_s


class ScalingLeader:
    """One per master. Get it with `master.shared(ScalingLeader)`."""

    def __init__(self, master: Master) -> None:
        self._master = master
        self._monitor = master.shared(Monitor)
        self._fleets = _FleetCache()
        self._host_cpu = _HostCpu()
        self.decisions: dict[str, Decision] = {}
        """The latest evaluation of each pool in this term."""
        self.forecasts: dict[str, DemandForecast] = {}
        self._settings: dict[str, PoolScalingSettings] = {}
        self._autoscalers: dict[str, Autoscaler] = {}
        self._predictors: dict[str, prediction.Predictor] = {}
        self._has_new_predictor = asyncio.Event()

    async def run(self) -> None:
        """Scale the configured pools until cancelled at the end of the term."""
        for by_pool in (self.decisions, self.forecasts, self._settings, self._autoscalers, self._predictors):
            by_pool.clear()
        await wait_out_hold(self._master)  # A copy would start instances, and stop those of its original.
        reconciler = Reconciler(self._master)
        async with asyncio.TaskGroup() as group:
            group.create_task(reconciler.run())
            group.create_task(self._forecast_pools())
            await self._scale_pools(reconciler)

    async def _state(self) -> State:
        # A decision from an outdated row is refused by its revision, so no read barrier is needed.
        return await self._master.read(CONSISTENCY_STALE, None)

    async def _scale_pools(self, reconciler: Reconciler) -> None:
        autoscalers = self._autoscalers
        managed: dict[str, int] = {}
        grace_ends_s = self._master.clock.monotonic() + STARTUP_GRACE_S
        while True:
            await asyncio.sleep(INTERVAL_S)
            state = await self._state()
            self._follow_settings(state)
            if not autoscalers and not POOL_SCALES.of(state):
                await asyncio.sleep(UNSCALED_PAUSE_S)
                continue
            if state.cluster_version < CLUSTER_VERSION:
                continue
            self._host_cpu.sample()
            is_settled = self._master.clock.monotonic() >= grace_ends_s
            unknown = find_unknown_pools(self._master.config, state, autoscalers)
            for pool in sorted({*autoscalers, *POOL_SCALES.of(state)}):
                try:
                    if pool in unknown:
                        self._withdraw(pool)
                        # Instances may have been started before any worker had registered the app.
                        if pool in managed or pool in MANAGED_POOLS.of(state):
                            managed[pool] = 0
                            reconciler.set_desired(managed)
                    elif pool in autoscalers:
                        if is_settled or pool in managed or not self._is_awaiting_workers(state, pool):
                            await self._evaluate(pool, autoscalers[pool])
                            managed[pool] = await self._publish(pool)
                            reconciler.set_desired(managed)
                        elif pool in POOL_SCALES.of(state):
                            await self._publish(pool)  # Without its desired size, an empty pool would look healthy.
                    elif is_settled:
                        await self._master.submit(Command(delete_pool_scale=DeletePoolScale(pool=pool)), "", None)
                except CoordinatorError as error:
                    _log.info("pool %s: scaling decision failed and will be made again: %s", pool, error)
                await asyncio.sleep(0)  # Let Raft run between pools.

    def _follow_settings(self, state: State) -> None:
        """Start afresh for each pool whose table has changed, as after a failover. Its cooldowns are kept in Raft."""
        previous = self._settings
        self._settings = {each.name: each for each in effective_config(self._master.config, state).scaling.pools}
        for pool in previous.keys() - self._settings.keys():
            del self._autoscalers[pool]
            self._drop_forecast(pool)
            self._withdraw(pool)
        for pool, settings in self._settings.items():
            before = previous.get(pool)
            if settings != before:
                self._autoscalers[pool] = Autoscaler(settings)
            if before and before.forecast != settings.forecast:
                self._drop_forecast(pool)
            if settings.forecast != "off" and pool not in self._predictors:
                self._predictors[pool] = prediction.Predictor(settings)
                self._has_new_predictor.set()

    def _withdraw(self, pool: str) -> None:
        """Remove the decision and the metrics of a pool that is not being scaled."""
        self.decisions.pop(pool, None)
        self._monitor.publish(
            Subject("pool", pool),
            desired_instances=None,
            pending_instances=None,
            start_failures=None,
            scale_out_blocked=None,
        )

    def _drop_forecast(self, pool: str) -> None:
        self._predictors.pop(pool, None)
        self.forecasts.pop(pool, None)
        self._monitor.publish(Subject("pool", pool), demand_forecast=None)

    def _provisioner(self, pool: str) -> ProvisionerSettings:
        config = self._master.config
        return next((each for each in config.provisioners if each.pool == pool), config.provisioner)

    def _is_awaiting_workers(self, state: State, pool: str) -> bool:
        """Return whether workers may be about to report for a pool, as after a restart of the whole cluster."""
        if self._provisioner(pool).app and pool not in POOLS.of(state):
            return False  # A new pool has no metrics until its first instance starts.
        return "busy_slots" not in self._monitor.values(Subject("pool", pool))

    async def _evaluate(self, pool: str, autoscaler: Autoscaler) -> None:
        state, subject, clock = await self._state(), Subject("pool", pool), self._master.clock
        scale = POOL_SCALES.of(state).get(pool)
        status, fleet = self._fleets.get(state, pool)
        seen = ScalingInputs(
            clock.monotonic(),
            clock.wall_ms(),
            self._monitor.values(subject),
            fleet,
            prediction.trusted_slots(self.forecasts.get(pool)),
            partial(self._monitor.window, subject),
            around=self._surroundings(state, status),
        )
        decision = autoscaler.decide(scale, seen)
        self._monitor.publish(subject, scale_out_blocked=1 if autoscaler.obstacle else 0)
        if autoscaler.should_record(scale, decision, seen.now_s):
            await commit_decision(self._master, pool, scale.revision if scale else 0, decision)
        self.decisions[pool] = decision
        if decision.replaces_all:
            # If a failover interrupts this, the next leader repeats the decision after the backoff.
            for instance_id in status.ready:
                with suppress(Refused):  # The instance is already gone.
                    await replace_instance(self._master, instance_id, decision.reason)

    def _surroundings(self, state: State, status: PoolStatus) -> Surroundings:
        shard_loops = {
            name: self._monitor.values(Subject("node", name)).get("worker_loop_utilization", 0)
            for name in summarize_shards(state).primaries
        }
        busiest = max(shard_loops, key=lambda name: shard_loops[name], default="")
        is_local = self._provisioner(status.pool).kind in LOCAL_PROVISIONERS
        return Surroundings(
            local_cpu_percent=self._local_cpu_percent(state, status) if is_local else 0,
            shard_worker=busiest,
            shard_loop_percent=shard_loops.get(busiest, 0),
        )

    def _local_cpu_percent(self, state: State, status: PoolStatus) -> float:
        """Return how busy this machine's cores are. In a container, its workers may fill a quota on an idle host."""
        first_worker = self._master.machine.worker_id
        siblings = [node.id for node in state.nodes.values() if first_worker and node.first_worker == first_worker]
        workers = {first_worker, *siblings, *status.ready}
        quota_percent = sum(self._monitor.values(Subject("node", name)).get("cpu_percent", 0) for name in workers)
        return max(self._host_cpu.percent, min(100, quota_percent))

    async def _publish(self, pool: str) -> int:
        """Publish a pool's committed size as a metric, and return how many instances the provisioner must run."""
        state = await self._state()
        scale = require_scale(state, pool)
        status, _ = self._fleets.get(state, pool)
        failures = status.failures if status.is_failing else 0
        # Successors of crashed instances are not pending: they stand for lost capacity.
        added = scale.added_since(self._master.clock.wall_ms() - self._provisioner(pool).start_timeout_s * 1_000)
        # This includes instances that the reconciler has not started yet.
        missing = max(0, scale.desired - len(status.ready) - len(status.unmanaged))
        pending = 0 if failures else min(added, missing)
        self._monitor.publish(
            Subject("pool", pool), desired_instances=scale.desired, pending_instances=pending, start_failures=failures
        )
        return max(0, scale.desired - len(status.unmanaged))

    async def _forecast_pools(self) -> None:
        while True:
            self._has_new_predictor.clear()
            for pool, predictor in list(self._predictors.items()):
                subject, now_ms = Subject("pool", pool), self._master.clock.wall_ms()
                start_ms = now_ms - prediction.HISTORY_S * 1_000
                try:
                    history = await self._monitor.history(
                        prediction.METRIC, subject, start_ms, now_ms, step_s=prediction.STEP_S
                    )
                    forecast = await asyncio.to_thread(predictor.predict, history, now_ms)
                except Exception as error:  # A forecast is optional, so a numerical failure must not stop the master.
                    _log.warning("pool %s: cannot forecast: %s", pool, error)
                    forecast = DemandForecast(absent_reason=str(error))
                if self._predictors.get(pool) is not predictor:
                    continue  # The table has changed meanwhile.
                self.forecasts[pool] = forecast
                self._monitor.publish(subject, demand_forecast=forecast.slots if forecast.HasField("slots") else None)
            with suppress(TimeoutError):
                async with asyncio.timeout(prediction.STEP_S):
                    await self._has_new_predictor.wait()

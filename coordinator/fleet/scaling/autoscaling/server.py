"""ScalingService on the masters."""

from __future__ import annotations

from coordinator.api.v1 import scaling_pb2, scaling_types_pb2
from coordinator.api.v1.cluster_pb2 import CONSISTENCY_LINEARIZABLE
from coordinator.api.v1.command_pb2 import Command
from coordinator.api.v1.scaling_pb2_grpc import ScalingServiceServicer, add_ScalingServiceServicer_to_server
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import ConfigError, InvalidRequest, RefusalReason, Refused
from coordinator.common.model.extras import check_extra
from coordinator.common.model.scaling import Cause
from coordinator.core.machine.state import State
from coordinator.core.serving import Call, Master, Problem, ServerPart, Service, require_leader
from coordinator.features.policy.machine import effective_config
from coordinator.fleet.scaling.autoscaling.deciding.limits import minimum_size, scale_in_at_ms, scale_out_at_ms
from coordinator.fleet.scaling.autoscaling.leader.loop import ScalingLeader
from coordinator.fleet.scaling.autoscaling.machine import POOL_SCALES
from coordinator.fleet.scaling.autoscaling.model import Decision, PoolScale
from coordinator.fleet.scaling.autoscaling.pool_names import find_unknown_pools
from coordinator.fleet.scaling.autoscaling.requests import describe_fleet, require_settings
from coordinator.fleet.scaling.autoscaling.shard_workers.leader import ShardScalingLeader
from coordinator.fleet.scaling.autoscaling.shard_workers.machine import shard_scale
from coordinator.fleet.scaling.provisioning.status import pool_status


class ScalingService(ScalingServiceServicer):
    """Implements scaling.proto."""

    def __init__(self, master: Master) -> None:
        self._master = master

    async def GetScalingStatus(
        self, request: scaling_pb2.GetScalingStatusRequest, context: Call
    ) -> scaling_pb2.GetScalingStatusResponse:
        master = self._master
        require_leader(master)
        state = await master.read(CONSISTENCY_LINEARIZABLE, context)
        return scaling_pb2.GetScalingStatusResponse(
            pools=[self._status(state, scale) for scale in self._select(state, request.pool)],
            shard_workers=None if request.pool else master.shared(ShardScalingLeader).status(state),
            planned_pool_errors=find_unknown_pools(master.config, state, request.planned_pools).values(),
        )

    async def GetScalingHistory(
        self, request: scaling_pb2.GetScalingHistoryRequest, context: Call
    ) -> scaling_pb2.GetScalingHistoryResponse:
        state = await self._master.read(CONSISTENCY_LINEARIZABLE, context)
        return scaling_pb2.GetScalingHistoryResponse(
            pools=map(PoolScale.to_proto, self._select(state, request.pool)),
            shard_decisions=() if request.pool else shard_scale(state).decisions,
        )

    async def SetPoolSize(
        self, request: scaling_pb2.SetPoolSizeRequest, context: Call
    ) -> scaling_pb2.SetPoolSizeResponse:
        pool = request.pool
        size = request.instances
        state = await self._master.read(CONSISTENCY_LINEARIZABLE, context)
        settings = require_settings(self._master, state, pool)
        fleet = describe_fleet(state, pool_status(state, pool))
        low = minimum_size(settings, fleet)
        if not low <= size <= settings.instances_max:
            advice = f"change the limits in [scaling.pools.{pool}] and run `clusterctl config apply`"
            if settings.instances_min <= size < low:
                advice = "drain the workers that were started by hand"
            raise InvalidRequest(
                f"cannot set pool {pool} to {size} instances; use {low} to {settings.instances_max}, or {advice}"
            )
        (scale,) = self._select(state, pool)
        # The state machine fills in the time.
        decision = Decision(
            at_ms=0, before=scale.desired, after=size, wanted=size, rule=Cause.MANUAL, reason="set by an operator"
        )
        command = Command(scale_pool=scaling_types_pb2.ScalePool(pool=pool, decision=decision.to_proto()))
        await self._master.submit(command, request.request_id, context)
        return scaling_pb2.SetPoolSizeResponse(paused=scale.paused)

    async def SetScalingPaused(
        self, request: scaling_pb2.SetScalingPausedRequest, context: Call
    ) -> scaling_pb2.SetScalingPausedResponse:
        state = await self._master.read(CONSISTENCY_LINEARIZABLE, context)
        pool = require_settings(self._master, state, request.pool).name
        if pool not in POOL_SCALES.of(state):
            message = f"pool {pool} has no desired size yet; try again in a few seconds, or use `clusterctl scale set`"
            raise Refused(RefusalReason.PRECONDITION, message)
        command = Command(set_scaling_paused=scaling_types_pb2.SetScalingPaused(pool=pool, paused=request.paused))
        await self._master.submit(command, request.request_id, context)
        return scaling_pb2.SetScalingPausedResponse()

    async def UnblockShardScaling(
        self, request: scaling_pb2.UnblockShardScalingRequest, context: Call
    ) -> scaling_pb2.UnblockShardScalingResponse:
        command = Command(clear_shard_worker_start=scaling_types_pb2.ClearShardWorkerStart())
        await self._master.submit(command, request.request_id, context)
        return scaling_pb2.UnblockShardScalingResponse()

    def _select(self, state: State, pool: str) -> list[PoolScale]:
        """Return the state of one configured pool, or of all. It is empty before a pool's first decision."""
        scaling = effective_config(self._master.config, state).scaling
        chosen = [require_settings(self._master, state, pool)] if pool else scaling.pools
        return [POOL_SCALES.of(state).get(each.name) or PoolScale(each.name, 0) for each in chosen]

    def _status(self, state: State, scale: PoolScale) -> scaling_pb2.ScalingStatus:
        settings = require_settings(self._master, state, scale.pool)
        instances = pool_status(state, scale.pool)
        leader = self._master.shared(ScalingLeader)
        decision = leader.decisions.get(scale.pool)
        change = next((each for each in reversed(scale.decisions) if each.after != each.before), None)
        absent = scaling_pb2.DemandForecast(absent_reason="disabled" if settings.forecast == "off" else "training")
        unknown = find_unknown_pools(self._master.config, state, [scale.pool])
        return scaling_pb2.ScalingStatus(
            pool=scale.pool,
            policy=settings.policy,
            instances_min=settings.instances_min,
            instances_max=settings.instances_max,
            paused=scale.paused,
            desired=scale.desired,
            ready=len(instances.ready) + len(instances.unmanaged),
            unmanaged=len(instances.unmanaged),
            starting=len(instances.starting),
            draining=len(instances.draining),
            start_failures=instances.failures,
            start_error=instances.error,
            scale_out_at_unix_ms=scale_out_at_ms(settings, scale),
            scale_in_at_unix_ms=scale_in_at_ms(settings, scale),
            decision=decision.to_proto() if decision else None,
            last_change=change.to_proto() if change else None,
            forecast=leader.forecasts.latest.get(scale.pool, absent),
            table_error=unknown.get(scale.pool, ""),
        )


def _diagnose(master: Master, state: State) -> list[Problem]:
    config = effective_config(master.config, state)
    pools = [each.name for each in config.scaling.pools]
    errors = list(find_unknown_pools(master.config, state, pools).values())
    try:
        _check_libraries(config)  # The policy may have been applied while another master led.
    except ConfigError as error:
        errors.append(f"{master.self_id}: {error}")
    return [Problem(error, is_critical=False) for error in errors]


def _check_libraries(config: ClusterConfig) -> None:
    for pool in config.scaling.pools:
        if pool.forecast != "off":
            check_extra("server", f'scaling.pools.{pool.name}.forecast = "{pool.forecast}"', modules=["numpy"])


PART = ServerPart(
    services=[Service("coordinator.v1.ScalingService", ScalingService, add_ScalingServiceServicer_to_server)],
    leader_tasks=[lambda master: master.shared(ScalingLeader).run()],
    check_libraries=_check_libraries,
    diagnose=_diagnose,
)

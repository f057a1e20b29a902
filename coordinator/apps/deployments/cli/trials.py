"""Start an uploaded release on one instance of each pool, without giving it a task.

A trial hands over the app's code and variables. An instance could claim any app, so one is chosen only for a pool that
the release is known to have, from this machine's import or from a shard worker's trial.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Sequence

from coordinator.api.v1 import release_pb2
from coordinator.api.v1.app_pb2 import TrialResult
from coordinator.api.v1.catalog_pb2 import Catalog
from coordinator.api.v1.release_pb2 import Deployment, InstanceRollout
from coordinator.apps.deployments.cli.calls import DeployCalls
from coordinator.apps.deployments.cli.plan import Plan
from coordinator.apps.deployments.rehearsal.job import AppOutline
from coordinator.client import ClusterClient
from coordinator.common.console.output import echo
from coordinator.common.console.session import Session
from coordinator.common.model.errors import CoordinatorError, DefiniteError, Refused, TimedOut
from coordinator.common.rpc.retry import may_retry

POLL_S = 0.5


class Trials:
    """The trials of one deployment. Methods raise CoordinatorError if one fails."""

    def __init__(self, session: Session, plan: Plan, *, timeout_s: float) -> None:
        self._session = session
        self._calls = session.client(DeployCalls)
        self._client = session.client(ClusterClient)
        self._plan = plan
        self._deployment = plan.deployment
        self._timeout_s = timeout_s
        self._proved_pools: set[str] = set()

    def on_shard_worker(self, expected_pools: Collection[str]) -> AppOutline | None:
        """Try it on a shard worker, and return what it defines. Return None if none runs the app."""
        result = self._try_one_of([each for each in self._live_instances() if not each.is_stateless], expected_pools)
        return (
            AppOutline(definitions=result.definitions.SerializeToString(), pools=list(result.pools)) if result else None
        )

    def on_pools(self, pools: Collection[str]) -> Catalog | None:
        """Try it in each of these pools that no earlier trial has covered. Return what it defines, if it was tried."""
        definitions = None
        for pool in pools:
            if pool in self._proved_pools:
                continue
            result = self._try_one_of(self._instances_of(pool) or self._start_instance(pool), pools)
            if result:
                definitions = result.definitions
            else:
                echo(f"warning: pool {pool} has no instance that answers, so the release was not tried there", err=True)
        return definitions

    def _live_instances(self) -> list[InstanceRollout]:
        instances = self._calls.releases_of(self._deployment.app).instances
        live = [each for each in instances if each.state != release_pb2.ROLLOUT_STATE_DOWN]
        # A machine that has a fault of its own must not hold up the others.
        live.sort(key=lambda each: each.state != release_pb2.ROLLOUT_STATE_SERVING)
        return sorted(live, key=lambda each: each.id != self._plan.first_worker_id)

    def _instances_of(self, pool: str) -> list[InstanceRollout]:
        # One that cannot load the current release has registered no pool, but its provisioner knows that.
        managed_ids = {each.id for each in self._client.instances.list().instances if each.pool == pool}
        return [
            InstanceRollout(id=each.id, is_stateless=each.is_stateless, pools=each.pools or [pool])
            for each in self._live_instances()
            if pool in each.pools or each.id in managed_ids
        ]

    def _start_instance(self, pool: str) -> list[InstanceRollout]:
        """Grow an autoscaled pool from zero. The autoscaler stops the instance again once it is idle."""
        before = next((each for each in self._client.scaling.status().pools if each.pool == pool), None)
        if before is None or not before.instances_max or before.paused or self._client.status().settings.is_on_hold:
            return []
        self._session.say(f"starting an instance of pool {pool}")
        deadline_s = time.monotonic() + self._timeout_s
        while time.monotonic() < deadline_s:
            instances = self._instances_of(pool)
            if instances:
                return instances
            (status,) = self._client.scaling.status(pool).pools
            if status.start_failures > before.start_failures:
                raise DefiniteError(f"cannot start an instance of pool {pool}: {status.start_error}")
            if not status.desired:
                self._client.scaling.set_size(pool, 1)
            time.sleep(POLL_S)
        raise DefiniteError(f"pool {pool} has no instance after {self._timeout_s:g} s; see `clusterctl scale status`")

    def _try_one_of(self, instances: Sequence[InstanceRollout], pools: Collection[str]) -> TrialResult | None:
        for instance in instances:
            self._session.say(f"trying it on {instance.id}")
            try:
                result = self._calls.try_on(instance.id, self._part_for(instance, pools), self._timeout_s)
            except Refused as error:
                raise DefiniteError(f"on {instance.id}: {error}") from None
            except TimedOut:
                problem = f"{instance.id} has not started the release within {self._timeout_s:g} s"
                raise DefiniteError(f"{problem}; see the worker's log, or raise --wait") from None
            except CoordinatorError as error:
                if not may_retry(error):
                    raise
                # It may have just stopped, and a machine that is down holds up no deployment.
                echo(f"warning: {instance.id} does not answer: {error}", err=True)
                continue
            if result.failing_checks:
                self._session.say(f"these health checks fail, as they did before: {', '.join(result.failing_checks)}")
            for model in result.answered_models:
                self._session.say(f"model {model} answers")
            for model, problem in sorted(result.model_problems.items()):
                echo(f"warning: model {model} has not answered {instance.id}: {problem}", err=True)
            self._proved_pools.update(result.served_pools)
            return result
        return None

    def _part_for(self, instance: InstanceRollout, pools: Collection[str]) -> Deployment:
        """Return the deployment of an app with these pools, without the variables that an instance may not have."""
        part = Deployment(app=self._deployment.app, release=self._deployment.release)
        part.calls_models = self._plan.calls_models
        part.release.pools[:] = sorted(pools)
        for variable in self._deployment.variables:
            if not variable.pool or not instance.is_stateless or variable.pool in instance.pools:
                part.variables.append(variable)
        return part

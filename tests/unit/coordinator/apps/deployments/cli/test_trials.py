"""Which instances try a release, and what they are given."""

from unittest.mock import MagicMock, Mock

import pytest

from coordinator.api.v1.app_pb2 import TrialResult
from coordinator.api.v1.release_pb2 import AppVariable, Deployment, InstanceRollout
from coordinator.apps.deployments.cli.plan import Plan
from coordinator.apps.deployments.cli.trials import Trials
from coordinator.common.model.errors import DefiniteError, RefusalReason, Refused, TimedOut, Unreachable

POOLS = ["chat", "billing"]
DEPLOYMENT = Deployment(variables=[AppVariable(name="COMMON"), AppVariable(name="STRIPE_KEY", pool="billing")])


class Cluster:
    """Stateless instances, each with the given pools."""

    def __init__(self, **pools_by_id: list[str]) -> None:
        self.errors: dict[str, Exception] = {}
        self.tried: list[str] = []
        self.variables: dict[str, list[str]] = {}
        self._pools_by_id = pools_by_id
        client = MagicMock(try_on=self._try_on)
        client.releases_of().instances = [
            InstanceRollout(id=name, pools=pools, is_stateless=True) for name, pools in pools_by_id.items()
        ]
        self.trials = Trials(Mock(client=lambda _: client), Plan(DEPLOYMENT, archive=b"", origin=""), timeout_s=1)

    def _try_on(self, instance_id: str, deployment: Deployment, timeout_s: float) -> TrialResult:
        self.tried.append(instance_id)
        self.variables[instance_id] = [each.name for each in deployment.variables]
        if instance_id in self.errors:
            raise self.errors[instance_id]
        return TrialResult(served_pools=self._pools_by_id[instance_id])


def test_an_instance_gets_only_what_its_pools_need() -> None:
    """One that merely claims to run the app gets nothing."""
    cluster = Cluster(stranger=["other"], first=["chat"], second=["billing"])
    cluster.trials.on_shard_worker(POOLS)
    cluster.trials.on_pools(POOLS)
    assert cluster.variables == {"first": ["COMMON"], "second": ["COMMON", "STRIPE_KEY"]}


def test_one_instance_that_answers_proves_all_its_pools() -> None:
    """A machine that is down holds up no deployment."""
    cluster = Cluster(first=POOLS, second=POOLS, third=POOLS)
    cluster.errors["first"] = Unreachable("down")
    cluster.trials.on_pools(POOLS)
    assert cluster.tried == ["first", "second"]


@pytest.mark.parametrize("error", [Refused(RefusalReason.PRECONDITION, "ImportError"), TimedOut("a hook hangs")])
def test_one_failed_trial_stops_the_deployment(error: Exception) -> None:
    """It does not matter that another instance would pass."""
    cluster = Cluster(first=POOLS, second=POOLS)
    cluster.errors["first"] = error
    with pytest.raises(DefiniteError, match="first"):
        cluster.trials.on_pools(POOLS)

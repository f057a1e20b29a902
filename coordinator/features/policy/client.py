"""Read and change the cluster's policy."""

from __future__ import annotations

from typing import NamedTuple

from coordinator.api.v1.policy_pb2 import GetPolicyRequest, SetPolicyRequest
from coordinator.api.v1.policy_pb2_grpc import PolicyServiceStub
from coordinator.common.config.diagnostics import Report
from coordinator.common.rpc.blocking import blocking
from coordinator.common.rpc.connection import BlockingNamespace, Namespace
from coordinator.common.rpc.masters import new_request_id
from coordinator.features.policy.model import Policy, parse_policy, read_applied


class ClusterPolicy(NamedTuple):
    """A cluster's policy at one revision."""

    revision: int
    applied: Policy
    effective: Policy
    """The applied tables, and the other ones of the leader's file."""
    is_understood: bool
    """False if `applied` lacks stored options, which only another release knows."""


class AsyncPolicyClient(Namespace):
    """The scaling tables and the backups' schedule."""

    async def get(self) -> ClusterPolicy:
        """Return the policy. Raises ConfigError if the leader uses an option that this release would lose."""
        found = await self._masters.call(lambda link: link.stub(PolicyServiceStub).GetPolicy, GetPolicyRequest())
        effective = parse_policy(found.effective_toml, "the leader's configuration")
        report = Report()
        applied = read_applied(found.applied, report)
        return ClusterPolicy(found.applied.revision, applied, effective, is_understood=not report.problems())

    async def set(self, applied: Policy, *, expected_revision: int) -> None:
        """Replace all applied tables. Raises Refused if the cluster has left `expected_revision`."""
        request = SetPolicyRequest(policy=applied.to_proto(expected_revision + 1), request_id=new_request_id())
        await self._masters.call(lambda link: link.stub(PolicyServiceStub).SetPolicy, request)


class PolicyClient(BlockingNamespace[AsyncPolicyClient]):
    """The blocking form of `AsyncPolicyClient`."""

    _ASYNC = AsyncPolicyClient

    get = blocking(AsyncPolicyClient.get)
    set = blocking(AsyncPolicyClient.set)

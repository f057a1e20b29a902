"""QuotaPolicyService on the masters."""

from __future__ import annotations

import hashlib
import logging
from functools import lru_cache

from coordinator.api.v1 import quota_pb2
from coordinator.api.v1.cluster_pb2 import CONSISTENCY_LINEARIZABLE, CONSISTENCY_STALE
from coordinator.api.v1.command_pb2 import Command
from coordinator.api.v1.quota_pb2 import GetQuotaPolicyResponse
from coordinator.api.v1.quota_pb2_grpc import QuotaPolicyServiceServicer, add_QuotaPolicyServiceServicer_to_server
from coordinator.common.model.errors import RefusalReason, Refused
from coordinator.common.rpc import digests
from coordinator.core.machine.state import State
from coordinator.core.serving import Call, Master, ServerPart, Service
from coordinator.fleet.quotas.machine import RULES, RULES_MAX, check_rule
from coordinator.fleet.quotas.policy import (
    CLUSTER,
    NO_USER,
    NO_USER_VERSION,
    QuotaRules,
    Rule,
    Subject,
    describe_user_budget,
)

_log = logging.getLogger(__name__)


class QuotaPolicyService(QuotaPolicyServiceServicer):
    """Implements the masters' part of quota.proto."""

    def __init__(self, master: Master) -> None:
        self._master = master
        self._encoded_rows: object = None
        self._encoded = GetQuotaPolicyResponse()

    async def SetQuota(self, request: quota_pb2.SetQuotaRequest, context: Call) -> quota_pb2.SetQuotaResponse:
        check_rule(request.change.rule)
        if request.change.rule.scope == NO_USER.scope:
            await self._check_version(context)
        await self._master.submit(Command(set_quota=request.change), request.request_id, context)
        return quota_pb2.SetQuotaResponse()

    async def _check_version(self, context: Call) -> None:
        """Keep a rule for NO_USER out of the log while a master might refuse it, and so diverge from the others."""
        state = await self._master.read(CONSISTENCY_LINEARIZABLE, context)
        if state.cluster_version < NO_USER_VERSION:
            raise Refused(
                RefusalReason.PRECONDITION,
                f"scope {NO_USER.scope} needs cluster version {NO_USER_VERSION}, but the cluster is at version "
                f"{state.cluster_version}; upgrade every master and worker (see `clusterctl status`)",
            )

    async def GetQuotaPolicy(self, request: quota_pb2.GetQuotaPolicyRequest, context: Call) -> GetQuotaPolicyResponse:
        policy = self.encode(await self._master.read(request.consistency, context))
        return GetQuotaPolicyResponse(digest=policy.digest) if request.known_digest == policy.digest else policy

    def encode(self, state: State) -> GetQuotaPolicyResponse:
        """Return all rules, which are encoded once per change."""
        if RULES.of(state) is not self._encoded_rows:
            data = b"".join(map(_encode, RULES.sorted_rows(state)))
            self._encoded_rows, self._encoded = RULES.of(state), GetQuotaPolicyResponse.FromString(data)
            self._encoded.digest = hashlib.sha256(data).digest()
        return self._encoded


@lru_cache(2 * RULES_MAX)
def _encode(rule: Rule) -> bytes:
    """Encode a response with one rule. Concatenated messages merge, so unchanged rules cost the Raft loop little."""
    return GetQuotaPolicyResponse(rules=[rule.to_proto()]).SerializeToString(deterministic=True)


async def _log_user_budget(master: Master) -> None:
    """Show the budget wherever a cluster starts. Under systemd or in a container, the log is the only output."""
    rules = RULES.of(await master.read(CONSISTENCY_STALE, None))
    policy = QuotaRules(rules[subject] for subject in (CLUSTER, Subject("user")) if subject in rules)
    _log.info("quotas: %s", describe_user_budget(policy.limits(Subject("user"))))


PART = ServerPart(
    leader_tasks=[_log_user_budget],
    services=[
        Service("coordinator.v1.QuotaPolicyService", QuotaPolicyService, add_QuotaPolicyServiceServicer_to_server)
    ],
    cache_digests={
        digests.QUOTA_POLICY: lambda master, state, _: master.shared(QuotaPolicyService).encode(state).digest
    },
)

"""PolicyService on the masters."""

from __future__ import annotations

import asyncio
import logging

from coordinator.api.v1.cluster_pb2 import CONSISTENCY_LINEARIZABLE
from coordinator.api.v1.command_pb2 import Command
from coordinator.api.v1.policy_pb2 import GetPolicyRequest, GetPolicyResponse, SetPolicyRequest, SetPolicyResponse
from coordinator.api.v1.policy_pb2_grpc import PolicyServiceServicer, add_PolicyServiceServicer_to_server
from coordinator.common.config.diagnostics import Report
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import ConfigError, CoordinatorError, InvalidRequest
from coordinator.core.serving import Call, Master, Problem, ServerPart, Service, check_libraries, require_leader
from coordinator.features.policy.difference import compare
from coordinator.features.policy.machine import effective_config, stored_policy
from coordinator.features.policy.model import Policy, read_applied

READ_RETRY_S = 2.0

_log = logging.getLogger(__name__)


class PolicyService(PolicyServiceServicer):
    """Implements policy.proto."""

    def __init__(self, master: Master) -> None:
        self._master = master

    async def GetPolicy(self, request: GetPolicyRequest, context: Call) -> GetPolicyResponse:
        require_leader(self._master)
        state = await self._master.read(CONSISTENCY_LINEARIZABLE, context)
        effective = Policy.of_config(effective_config(self._master.config, state))
        return GetPolicyResponse(applied=stored_policy(state).message, effective_toml=effective.to_toml())

    async def SetPolicy(self, request: SetPolicyRequest, context: Call) -> SetPolicyResponse:
        require_leader(self._master)
        report = Report()
        try:
            policy = read_applied(request.policy, report)
            report.raise_if_invalid()
            check_libraries(policy.override(self._master.config))
        except ConfigError as error:
            raise InvalidRequest(f"the leader cannot use this configuration: {error}") from None
        # Encoding it again keeps everything else, such as backup.url, out of the log.
        command = Command(set_policy=policy.to_proto(request.policy.revision))
        await self._master.submit(command, request.request_id, context)
        return SetPolicyResponse()


async def _warn_of_ignored_tables(master: Master) -> None:
    """Tell an operator who has edited an applied table, and restarted this master, that this had no effect."""
    in_file = Policy.of_config(master.config)
    if in_file.schedule == Policy.of_config(ClusterConfig()).schedule:
        in_file = Policy(in_file.pools, shards=in_file.shards)
    if in_file == Policy():
        return
    while True:
        try:
            state = await master.read(CONSISTENCY_LINEARIZABLE, None)
            break
        except CoordinatorError:
            await asyncio.sleep(READ_RETRY_S)
    for change in compare(in_file, in_file.updated(stored_policy(state).policy)):
        if change.action != "added":
            _log.warning(
                "%s in this master's file is overridden by `clusterctl config apply`; see `clusterctl config show`",
                change.table,
            )


PART = ServerPart(
    services=[Service("coordinator.v1.PolicyService", PolicyService, add_PolicyServiceServicer_to_server)],
    tasks=[_warn_of_ignored_tables],
    problems=lambda state, now_ms: map(Problem, stored_policy(state).problems),
)

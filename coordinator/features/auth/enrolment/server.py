"""EnrolmentService and POST /join on the masters."""

from __future__ import annotations

import asyncio
import logging
from dataclasses import replace

from google.protobuf.message import DecodeError

from coordinator.api.v1 import enrolment_pb2 as api
from coordinator.api.v1.cluster_pb2 import CONSISTENCY_LINEARIZABLE, CONSISTENCY_STALE
from coordinator.api.v1.command_pb2 import Command
from coordinator.api.v1.enrolment_pb2_grpc import EnrolmentServiceServicer, add_EnrolmentServiceServicer_to_server
from coordinator.api.v1.enrolment_types_pb2 import Enrolment, RevokeJoinToken
from coordinator.common.config.gateway import is_on_network
from coordinator.common.config.loader import render, worker_settings
from coordinator.common.config.settings import ClusterConfig, SecuritySettings
from coordinator.common.feature_list import JOINING_TLS, resolve
from coordinator.common.model.errors import ConfigError, Forbidden, InvalidRequest, Refused, Unauthenticated
from coordinator.common.runtime.shielding import shield
from coordinator.common.runtime.threads import in_thread
from coordinator.common.tls import audit
from coordinator.common.tls.certificates import key_hash, requested_key
from coordinator.common.tls.constraints import complete_constraints, validate_constraints
from coordinator.common.tls.interceptor import peer_of
from coordinator.core.machine.state import State
from coordinator.core.serving import Call, Master, ServerPart, Service
from coordinator.features.auth.enrolment.machine import (
    ENROLMENTS,
    INVALID_TOKEN,
    JOIN_TOKENS,
    check_enrolment,
    constraints_of,
    reserved_id,
)
from coordinator.features.auth.enrolment.signing import read_ca_hash, read_ca_key, sign_worker
from coordinator.features.auth.enrolment.token import JOIN_PATH, is_signed_by
from coordinator.features.auth.enrolment.worker_config import worker_config
from coordinator.features.policy.machine import effective_config

ANONYMOUS_READ_INTERVAL_S = 0.2

_log = logging.getLogger(__name__)


class EnrolmentService(EnrolmentServiceServicer):
    """Implements enrolment.proto."""

    def __init__(self, master: Master) -> None:
        self._master = master

    async def CreateJoinToken(self, request: api.CreateJoinTokenRequest, context: Call) -> api.CreateJoinTokenResponse:
        config = self._master.config
        if request.token.node_id:
            worker_settings(config, request.token.node_id)  # Rejects a master's id.
        validate_constraints(request.token.constraints)
        ca_hash = await in_thread(read_ca_hash, config)
        await self._master.submit(Command(create_join_token=request.token), request.request_id, context)
        return api.CreateJoinTokenResponse(ca_hash=ca_hash, addresses=[each.http_address for each in config.masters])

    async def ListJoinTokens(self, request: api.ListJoinTokensRequest, context: Call) -> api.ListJoinTokensResponse:
        tokens = JOIN_TOKENS.sorted_rows(await self._master.read(CONSISTENCY_LINEARIZABLE, context))
        now_ms = self._master.clock.wall_ms()
        return api.ListJoinTokensResponse(tokens=[token for token in tokens if token.expires_unix_ms > now_ms])

    async def RevokeJoinToken(self, request: api.RevokeJoinTokenRequest, context: Call) -> api.RevokeJoinTokenResponse:
        command = Command(revoke_join_token=RevokeJoinToken(id=request.id))
        await self._master.submit(command, request.request_id, context)
        return api.RevokeJoinTokenResponse()

    async def GetWorkerConfig(self, request: api.GetWorkerConfigRequest, context: Call) -> api.GetWorkerConfigResponse:
        if not request.node_id:
            raise InvalidRequest("node_id is empty; send the worker's id")
        state = await self._master.read(CONSISTENCY_LINEARIZABLE, context)
        enrolment, peer = ENROLMENTS.of(state).get(request.node_id), peer_of(context)
        if peer and peer.identity and peer.identity.id != request.node_id:
            raise Forbidden(f"{peer.name} may only read its own configuration")
        if enrolment is None or (peer and key_hash(peer.certificate.public_key()) != enrolment.key_hash):
            raise Forbidden(
                f"worker {request.node_id} is not enrolled with this key, or was removed; join with a new token"
            )
        config = worker_config(self._master.config, request.node_id, constraints_of(enrolment))
        if config.worker.gateway_tls is None:
            tls = resolve(JOINING_TLS)(state, is_on_network=is_on_network(config.worker, config.masters))
            config = replace(config, worker=replace(config.worker, gateway_tls=tls))
        return api.GetWorkerConfigResponse(toml=render(config, all_secrets=True))

    async def ExportMasterFiles(
        self, request: api.ExportMasterFilesRequest, context: Call
    ) -> api.ExportMasterFilesResponse:
        state, peer = await self._master.read(CONSISTENCY_LINEARIZABLE, context), peer_of(context)
        enrolment = ENROLMENTS.of(state).get(peer.identity.id) if peer and peer.identity else None
        is_enrolled = peer and enrolment and key_hash(peer.certificate.public_key()) == enrolment.key_hash
        token = JOIN_TOKENS.of(state).get(enrolment.token_id) if enrolment and is_enrolled else None
        if not (token and token.admits_master and token.expires_unix_ms > self._master.clock.wall_ms()):
            raise Forbidden("a master needs an unexpired token from `clusterctl nodes tokens create --role master`")
        config = effective_config(self._master.config, state)
        security = replace(config.security, directory=SecuritySettings().directory)
        shared = replace(config, data_directory=ClusterConfig().data_directory, security=security, masters_changed=True)
        shared = replace(shared, workers=())  # Those tables are about this machine.
        ca_key = await in_thread(read_ca_key, config)
        return api.ExportMasterFilesResponse(toml=render(shared, all_secrets=True), ca_key=ca_key)


class _AnonymousReads:
    """Linearizable reads for unauthenticated callers, who share one read barrier per interval."""

    def __init__(self, master: Master) -> None:
        self._master = master
        self._next: asyncio.Task[State] | None = None

    async def read(self) -> State:
        self._next = self._next or asyncio.create_task(self._read_later(), name="anonymous read")
        return await shield(self._next)

    async def _read_later(self) -> State:
        await asyncio.sleep(ANONYMOUS_READ_INTERVAL_S)
        self._next = None
        return await self._master.read(CONSISTENCY_LINEARIZABLE, None)


async def handle_join(master: Master, body: bytes, peer: str) -> bytes:
    """Answer a serialized JoinRequest with a JoinResponse. Raises CoordinatorError."""
    try:
        return await _join(master, body, peer)
    except (Unauthenticated, Refused) as error:
        audit.refused("anonymous", "Join", str(error), peer)
        raise


async def _join(master: Master, body: bytes, peer: str) -> bytes:
    try:
        request = api.JoinRequest.FromString(body)
    except DecodeError:
        raise InvalidRequest("the body is not a JoinRequest; use `worker-agent --join`") from None
    # Anyone can reach this port, so authenticate against local state where possible.
    state = await master.read(CONSISTENCY_STALE, None)
    if request.token_id not in JOIN_TOKENS.of(state):  # A follower may not have applied a new token yet.
        state = await master.shared(_AnonymousReads).read()
    token = JOIN_TOKENS.of(state).get(request.token_id)
    if not token or token.expires_unix_ms <= master.clock.wall_ms() or not is_signed_by(request, token.public_key):
        raise Unauthenticated(INVALID_TOKEN)
    # A listed worker may have a certificate although it has never connected.
    if worker_settings(master.config, request.node_id) in master.config.workers and not token.node_id:
        raise reserved_id(request.node_id)
    key = requested_key(request.signing_request)
    constraints = complete_constraints(token.constraints, worker_settings(master.config, request.node_id))
    requested = Enrolment(node_id=request.node_id, key_hash=key_hash(key), token_id=token.id, constraints=constraints)
    state = await master.read(CONSISTENCY_LINEARIZABLE, None)
    check_enrolment(state, requested, master.clock.wall_ms())
    try:
        # Sign first, so that a master without the CA key does not use up the token.
        ca, certificate = await in_thread(sign_worker, master.config, requested.node_id, key, constraints)
    except ConfigError as error:
        _log.warning("cannot enrol worker %s: %s", requested.node_id, error)
        raise ConfigError(
            ["the master cannot sign certificates; put authority.key in its security.directory"]
        ) from None
    if requested != ENROLMENTS.of(state).get(requested.node_id):
        await master.submit(Command(enrol_node=requested), "", None)
        audit.record(f"join-token/{token.id}", "Join", "ok", f"node_id={requested.node_id}", peer)
    addresses = [each.grpc_address for each in master.config.masters]
    return api.JoinResponse(ca_certificate=ca, certificate=certificate, grpc_addresses=addresses).SerializeToString()


PART = ServerPart(
    services=[Service("coordinator.v1.EnrolmentService", EnrolmentService, add_EnrolmentServiceServicer_to_server)],
    http_posts={JOIN_PATH: handle_join},
)

"""AccessService on the masters."""

from __future__ import annotations

import datetime
import operator
from pathlib import Path

from coordinator.api.v1 import access_pb2 as api
from coordinator.api.v1.access_pb2_grpc import AccessServiceServicer, add_AccessServiceServicer_to_server
from coordinator.api.v1.access_types_pb2 import Revocation
from coordinator.api.v1.cluster_pb2 import CONSISTENCY_LINEARIZABLE, CONSISTENCY_STALE
from coordinator.api.v1.command_pb2 import Command
from coordinator.common.model.errors import ConfigError, Forbidden, InvalidRequest, NoLeader, RefusalReason, Refused
from coordinator.common.rpc import digests
from coordinator.common.runtime.threads import in_thread
from coordinator.common.tls import certificates
from coordinator.common.tls.interceptor import peer_of
from coordinator.common.tls.policy import Peer, is_trusted
from coordinator.core.machine.state import State
from coordinator.core.serving import Call, Master, ServerPart, Service
from coordinator.features.auth.access.machine import build_policy, policy_sources


class AccessService(AccessServiceServicer):
    """Implements AccessService in access.proto."""

    def __init__(self, master: Master) -> None:
        self._master = master
        self._directory = Path(master.config.security.directory)
        self._policy = api.AccessPolicy()
        self._sources: tuple[object, ...] = (None,)

    async def GetAccessPolicy(
        self, request: api.GetAccessPolicyRequest, context: Call | None = None
    ) -> api.GetAccessPolicyResponse:
        state = await self._master.read(CONSISTENCY_STALE, context)
        if request.is_linearizable or state.index < request.known_index:
            state = await self._master.read(CONSISTENCY_LINEARIZABLE, context)
        # An isolated master must not keep its callers from learning of a revocation.
        if not state.cluster_id or (context is not None and not self._master.leader_id):
            raise NoLeader(f"master {self._master.self_id} has no leader yet; try again")
        policy = self.encode(state)
        return api.GetAccessPolicyResponse(policy=None if policy.digest == request.known_digest else policy)

    def encode(self, state: State) -> api.AccessPolicy:
        """Return the policy, which is built once per change."""
        if not all(map(operator.is_, sources := policy_sources(state), self._sources, strict=False)):
            self._policy, self._sources = build_policy(state), sources
        return self._policy

    async def RevokeCertificates(
        self, request: api.RevokeCertificatesRequest, context: Call
    ) -> api.RevokeCertificatesResponse:
        _require_tls(context)
        command = Command(revoke_certificates=Revocation(role=request.role, id=request.id))
        await self._master.submit(command, request.request_id, context)
        return api.RevokeCertificatesResponse()

    async def RenewCertificate(
        self, request: api.RenewCertificateRequest, context: Call
    ) -> api.RenewCertificateResponse:
        peer, now = _require_tls(context), datetime.datetime.now(datetime.UTC)
        if peer.certificate.not_valid_after_utc <= now:  # A connection can outlive its certificate.
            raise Forbidden(f"the certificate of {peer.name} has expired; replace it with `clusterctl certs issue`")
        try:
            bundle, certificate = await in_thread(certificates.renew, self._directory, peer.certificate, now)
        except ConfigError as error:
            raise Refused(RefusalReason.PRECONDITION, f"master {self._master.self_id} cannot sign: {error}") from None
        return api.RenewCertificateResponse(certificate=certificate, trust_bundle=bundle)

    async def SetTrustBundle(self, request: api.SetTrustBundleRequest, context: Call) -> api.SetTrustBundleResponse:
        certificates.check_bundle(request.change.pem, self._master.config.name)
        if not is_trusted(_require_tls(context), request.change.pem):
            raise InvalidRequest("this change would lock you out; run `clusterctl certs refresh` first")
        await self._master.submit(Command(set_trust_bundle=request.change), request.request_id, context)
        return api.SetTrustBundleResponse()

    async def InstallCaKey(self, request: api.InstallCaKeyRequest, context: Call) -> api.InstallCaKeyResponse:
        _require_tls(context)
        try:
            await in_thread(certificates.install_next_key, self._directory, request.key)
        except OSError as error:
            problem = f"master {self._master.self_id} cannot write to {self._directory}: {error.strerror}"
            raise Refused(RefusalReason.PRECONDITION, f"{problem}; make it writable") from None
        return api.InstallCaKeyResponse()


def _require_tls(context: Call) -> Peer:
    if (peer := peer_of(context)) is None:
        raise Refused(RefusalReason.PRECONDITION, 'this cluster does not use certificates; set security.mode = "mtls"')
    return peer


PART = ServerPart(
    services=[Service("coordinator.v1.AccessService", AccessService, add_AccessServiceServicer_to_server)],
    cache_digests={digests.ACCESS_POLICY: lambda master, state, _: master.shared(AccessService).encode(state).digest},
)

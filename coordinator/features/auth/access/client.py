"""The client namespace for revocation, rotation and the audit log."""

from __future__ import annotations

import asyncio
from typing import Any

from coordinator.api import records
from coordinator.api.conversion import from_proto
from coordinator.api.v1 import access_pb2 as api
from coordinator.api.v1 import cluster_pb2, types_pb2
from coordinator.api.v1.access_pb2_grpc import AccessServiceStub, DaemonAccessServiceStub
from coordinator.api.v1.access_types_pb2 import SetTrustBundle
from coordinator.common.model.errors import CoordinatorError, Unreachable
from coordinator.common.rpc.blocking import blocking
from coordinator.common.rpc.connection import BlockingNamespace, Namespace
from coordinator.common.rpc.errors import translate_rpc_errors
from coordinator.common.rpc.masters import STALE, Masters, new_request_id
from coordinator.common.rpc.outcomes import single_attempt

DAEMON_TIMEOUT_S = 3.0


class AsyncAccessClient(Namespace):
    """`cluster.access`. Methods that ask every daemon return its response or error, by "ROLE/ID"."""

    async def policy(self) -> records.AccessPolicy:
        """Return the revocations, members and trusted CAs."""
        return from_proto(
            records.AccessPolicy,
            (await fetch_policy(self._masters, api.GetAccessPolicyRequest(is_linearizable=True))).policy,
        )

    async def revoke(self, role: str, identifier: str, *, request_id: str = "") -> None:
        """Revoke every certificate issued to an identity so far.

        Args:
            role: Its role, such as "worker" or "service".
            identifier: Its id.
            request_id: Makes your own retry apply at most once. Generated if empty.
        """
        request = api.RevokeCertificatesRequest(role=role, id=identifier, request_id=request_id or new_request_id())
        await self._masters.call(lambda link: link.stub(AccessServiceStub).RevokeCertificates, request)

    async def renew(self) -> records.RenewCertificateResponse:
        """Return this client's certificate signed by the newest CA, and the trusted CAs."""
        return from_proto(records.RenewCertificateResponse, await renew_certificate(self._masters))

    async def set_trust_bundle(self, pem: bytes, expected_pem: bytes) -> None:
        """Replace the trusted CAs.

        Args:
            pem: The new CA certificates.
            expected_pem: The current ones, from `policy`.

        Raises:
            Refused: They have changed in the meantime.
        """
        change = SetTrustBundle(pem=pem, expected_pem=expected_pem)
        request = api.SetTrustBundleRequest(change=change, request_id=new_request_id())
        await self._masters.call(lambda link: link.stub(AccessServiceStub).SetTrustBundle, request)

    async def install_ca_key(self, key: bytes) -> dict[str, records.InstallCaKeyResponse | CoordinatorError]:
        """Send the next CA's key to the masters that sign certificates.

        Args:
            key: The private key, in PEM format.
        """
        statuses, masters = await self.statuses(), await self._list_masters()
        signers = {
            name: address
            for name, address in masters.items()
            if not isinstance(status := statuses[name], CoordinatorError) and status.has_ca_key
        }
        return await self._ask(signers, AccessServiceStub, "InstallCaKey", api.InstallCaKeyRequest(key=key))

    async def statuses(self) -> dict[str, records.GetAccessStatusResponse | CoordinatorError]:
        """Return the certificates that each daemon uses."""
        request = api.GetAccessStatusRequest()
        return await self._ask(await self._list_daemons(), DaemonAccessServiceStub, "GetAccessStatus", request)

    async def audit(
        self, limit: int = 100, kind: str = ""
    ) -> dict[str, records.ListAuditRecordsResponse | CoordinatorError]:
        """Return each daemon's newest audit records.

        Args:
            limit: The most records per daemon.
            kind: "changes", "refusals", "signals", "secrets", "tasks", "threads", or empty for all.
        """
        request = api.ListAuditRecordsRequest(limit=limit, kind=kind)
        return await self._ask(await self._list_daemons(), DaemonAccessServiceStub, "ListAuditRecords", request)

    async def _list_masters(self) -> dict[str, str]:
        response = await self._masters.call(lambda link: link.cluster.ListMasters, cluster_pb2.ListMastersRequest())
        return {f"master/{master.id}": master.grpc_address for master in response.masters}

    async def _list_daemons(self) -> dict[str, str]:
        request = cluster_pb2.ListNodesRequest(consistency=STALE)
        views = (await self._masters.call(lambda link: link.cluster.ListNodes, request)).nodes
        nodes = [view.node for view in views if view.node.state != types_pb2.NODE_STATE_LEFT]
        return await self._list_masters() | {
            f"{'instance' if node.is_stateless else 'worker'}/{node.id}": node.grpc_address for node in nodes
        }

    async def _ask(self, addresses: dict[str, str], stub: Any, method: str, request: object) -> dict[str, Any]:
        pools: dict[str, Any] = {
            "master": self._masters,
            "worker": self._workers,
            "instance": self._connection.instances,
        }

        async def ask(name: str, address: str) -> Any:
            pool = pools[name.partition("/")[0]]
            try:
                link = await pool.connect(address, DAEMON_TIMEOUT_S)
                with single_attempt(address, request):
                    response = await getattr(stub(link.channel), method)(request, timeout=DAEMON_TIMEOUT_S)
                return from_proto(getattr(records, f"{method}Response"), response)
            except CoordinatorError as error:
                return error

        return dict(zip(addresses, await asyncio.gather(*(ask(*each) for each in addresses.items())), strict=True))


class AccessClient(BlockingNamespace[AsyncAccessClient]):
    """The blocking form of `AsyncAccessClient`."""

    _ASYNC = AsyncAccessClient

    policy = blocking(AsyncAccessClient.policy)
    revoke = blocking(AsyncAccessClient.revoke)
    renew = blocking(AsyncAccessClient.renew)
    set_trust_bundle = blocking(AsyncAccessClient.set_trust_bundle)
    install_ca_key = blocking(AsyncAccessClient.install_ca_key)
    statuses = blocking(AsyncAccessClient.statuses)
    audit = blocking(AsyncAccessClient.audit)


async def fetch_policy(
    masters: Masters, request: api.GetAccessPolicyRequest, timeout_s: float | None = None
) -> api.GetAccessPolicyResponse:
    """Fetch the policy from any master."""
    return await masters.call(lambda link: link.stub(AccessServiceStub).GetAccessPolicy, request, timeout_s)


async def renew_certificate(masters: Masters) -> api.RenewCertificateResponse:
    """Ask each master in turn, because only some may have the CA key. Raises CoordinatorError if none signs."""
    errors = []
    for address in masters.order():
        try:
            stub = (await masters.connect(address, DAEMON_TIMEOUT_S)).stub(AccessServiceStub)
            with translate_rpc_errors(address):
                return await stub.RenewCertificate(api.RenewCertificateRequest(), timeout=DAEMON_TIMEOUT_S)
        except CoordinatorError as error:
            errors.append(error)
    raise min(errors, key=lambda error: isinstance(error, Unreachable))

"""Keep one daemon's access policy and certificates current. Masters and workers both run a Guard.

The policy is enforced from memory and saved to disk, so requests do not depend on the masters, and a restart without
them forgets no revocation. File I/O has its own task, so a hung disk cannot delay a revocation.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

from cryptography.hazmat.primitives.serialization import Encoding
from google.protobuf.message import DecodeError

from coordinator.api.v1 import access_pb2 as api
from coordinator.api.v1.access_pb2_grpc import DaemonAccessServiceServicer
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import CoordinatorError
from coordinator.common.rpc.digests import ACCESS_POLICY
from coordinator.common.rpc.masters import Masters
from coordinator.common.rpc.table_cache import TableCache
from coordinator.common.runtime.background import BackgroundTasks
from coordinator.common.runtime.backoff import Backoff
from coordinator.common.runtime.files import read_if_exists, write_durably
from coordinator.common.runtime.grpc.handlers import Context
from coordinator.common.runtime.threads import in_thread
from coordinator.common.runtime.ticks import IDLE_INTERVAL_S, until_tick_s
from coordinator.common.tls import certificates
from coordinator.common.tls.audit import AuditLog
from coordinator.common.tls.credentials import Credentials
from coordinator.common.tls.interceptor import AuthorizationInterceptor
from coordinator.common.tls.policy import AccessRules, is_trusted
from coordinator.features.auth.access.client import fetch_policy, renew_certificate

SERVICE_NAME = "coordinator.v1.DaemonAccessService"
POLICY_FILE = "access-policy.bin"
POLL_S = 1.0
FILES_POLL_S = 5.0
"""How often the certificate files are checked for changes. SIGHUP loads them at once."""
FETCH_PAUSE_S = 0.05
"""Limits the load that unknown callers can put on the masters."""
FETCH_TIMEOUT_S = 3.0
"""Half of it goes to the first master, so a hung one delays a revocation by 1.5 s."""
REFRESH_WAIT_S = 1.0
RENEWAL_RETRY_S_MAX = 600.0
RECORDS_MAX = 10_000

Fetch = Callable[[api.GetAccessPolicyRequest], Awaitable[api.GetAccessPolicyResponse]]

_log = logging.getLogger(__name__)


class Guard(TableCache, DaemonAccessServiceServicer):
    """Owns a daemon's interceptor and audit log, and serves DaemonAccessService.

    Args:
        fetch: Reads the policy locally, on a master, which must also call `on_state_change`.
        cluster_id: Returns the cluster that a worker's data belongs to, or "". Other clusters' policies are ignored.
        masters: A worker's connections, whose digests let the leader confirm the policy instead of being polled.
    """

    def __init__(
        self,
        config: ClusterConfig,
        daemon_id: str,
        credentials: Credentials | None,
        *,
        fetch: Fetch | None = None,
        cluster_id: Callable[[], str] = lambda: "",
        masters: Masters | None = None,
    ) -> None:
        directory = Path(config.data_directory) / daemon_id
        addresses = [master.grpc_address for master in config.masters]
        self.interceptor = AuthorizationInterceptor(credentials, self._refresh_policy)
        self._credentials = credentials
        self._masters = masters or Masters(addresses, timeout_s=FETCH_TIMEOUT_S, credentials=credentials)
        self._owns_masters = masters is None
        super().__init__(ACCESS_POLICY, self._masters.digests, interval_s=POLL_S, pause_s=FETCH_PAUSE_S)
        self._get_policy = fetch or partial(fetch_policy, self._masters, timeout_s=FETCH_TIMEOUT_S)
        self._is_local = fetch is not None
        self._recheck: asyncio.TimerHandle | None = None
        self._cluster_id = cluster_id
        self._audit = AuditLog(directory / "audit", daemon_id)
        self._path = directory / POLICY_FILE
        self._saved_digest = b""
        self._installed_bundle = b""
        self._policy_changed = asyncio.Event()
        self._renewal_backoff = Backoff(POLL_S, RENEWAL_RETRY_S_MAX)
        self._renew_at_s = 0.0
        self._file_problems: dict[str, str] = {}
        self._tasks = BackgroundTasks()

    async def start(self) -> None:
        """Load the saved policy and start the background tasks. Call it before accepting connections."""
        self._audit.open()
        if (credentials := self._credentials) is None:
            return
        credentials.stop_polling()
        try:
            content = await in_thread(read_if_exists, self._path)
            saved = api.AccessPolicy.FromString(content or b"")
            self._saved_digest = saved.digest
            saved.digest = b""  # Fetch it again, in case the file is corrupt.
            credentials.policy = AccessRules(saved)
        except DecodeError:
            _log.error("%s is corrupt; revocations are not enforced until the masters answer", self._path)
        self.start_polling()
        self._tasks.spawn(self._maintain_files(credentials))

    async def stop(self) -> None:
        """Stop the background tasks and flush the audit log."""
        await asyncio.gather(self.close(), self._tasks.close())
        if self._owns_masters:
            await self._masters.close()
        await self._audit.close()

    async def reload(self) -> None:
        """Load the certificate files now. Raises ConfigError, and keeps the old ones, if they are invalid."""
        if self._credentials is not None and await in_thread(self._credentials.reload):
            _log.info("loaded new certificates from %s", self._credentials.files.certificate.parent)
            self.interceptor.end_refused_streams()

    async def GetAccessStatus(
        self, request: api.GetAccessStatusRequest, context: Context
    ) -> api.GetAccessStatusResponse:
        if (credentials := self._credentials) is None:
            return api.GetAccessStatusResponse()
        return api.GetAccessStatusResponse(
            certificate=credentials.loaded.leaf.certificate.public_bytes(Encoding.PEM),
            trust_bundle=credentials.loaded.bundle,
            revoked_unix_ms=credentials.policy.revoked_ms,
            problem="; ".join(self._file_problems.values()),
            has_ca_key=await in_thread(certificates.ca_files(credentials.files.ca.parent)[1].exists),
        )

    async def ListAuditRecords(
        self, request: api.ListAuditRecordsRequest, context: Context
    ) -> api.ListAuditRecordsResponse:
        records = await self._audit.read(min(request.limit or 100, RECORDS_MAX), request.kind)
        return api.ListAuditRecordsResponse(records=records)

    # The policy

    def on_state_change(self) -> None:
        """Schedule a policy reload on a master. The delay lets a removed worker be told before its stream ends."""
        if self._recheck is None:
            self._recheck = asyncio.get_running_loop().call_later(POLL_S / 2, self._resume_polling)

    def _resume_polling(self) -> None:
        self._recheck = None
        self._digests.announce({}, math.inf)

    async def _refresh_policy(self) -> bool:
        """Wait for a linearizable fetch that starts after this call, and return whether it succeeded."""
        done = self.refresh_soon()
        return self._problem is None and await _wait(done, REFRESH_WAIT_S) and self._problem is None

    async def _update(self) -> None:
        assert self._credentials is not None
        before, started_s = self._credentials.policy, time.monotonic()
        self._digest = b""
        if self._is_local:
            self._digests.announce({}, math.inf)
        try:
            await self._update_policy(self._credentials, is_linearizable=self._is_requested)
        except CoordinatorError as error:
            _log.debug("cannot fetch the access policy: %s", error)
            self.interceptor.end_refused_streams()
            raise
        self.interceptor.end_refused_streams(started_s)
        # After a change, poll once more to check the membership of streams that opened during the fetch.
        if self._credentials.policy is before:
            self._digest = before.message.digest
            if self._is_local:  # Until the state changes, only an expiring certificate can end a stream.
                self._digests.announce({ACCESS_POLICY: self._digest}, IDLE_INTERVAL_S)

    async def _update_policy(self, credentials: Credentials, is_linearizable: bool) -> None:
        known = credentials.policy.message
        response = await self._get_policy(
            api.GetAccessPolicyRequest(
                known_digest=known.digest, known_index=known.index, is_linearizable=is_linearizable
            )
        )
        if response.HasField("policy"):
            if self._cluster_id() not in ("", response.policy.cluster_id):
                raise CoordinatorError(f"the masters belong to another cluster, {response.policy.cluster_id}")
            if response.policy.trust_bundle != known.trust_bundle:
                self._renew_at_s = 0.0
                self._renewal_backoff.reset()
            credentials.policy = AccessRules(response.policy)
            self._policy_changed.set()

    # Files

    async def _maintain_files(self, credentials: Credentials) -> None:
        while True:
            self._policy_changed.clear()
            await self._attempt("save the access policy", self._save_policy(credentials))
            await self._attempt("update the trusted CAs", self._install_bundle(credentials))
            await self._attempt("load the certificate files", self.reload())
            if not _needs_renewal(credentials):
                self._file_problems.pop("renew the certificate", None)
                self._renewal_backoff.reset()
            elif time.monotonic() >= self._renew_at_s:
                self._renew_at_s = time.monotonic() + self._renewal_backoff.next_s()
                await self._attempt("renew the certificate", self._renew(credentials))
            await _wait(self._policy_changed, POLL_S if self._file_problems else until_tick_s(FILES_POLL_S))

    async def _attempt(self, action: str, work: Awaitable[None]) -> None:
        try:
            await work
        except (CoordinatorError, OSError) as error:
            if (problem := f"cannot {action}: {error}") != self._file_problems.get(action):
                _log.warning("%s", problem)
            self._file_problems[action] = problem
        else:
            self._file_problems.pop(action, None)

    async def _save_policy(self, credentials: Credentials) -> None:
        if (policy := credentials.policy.message).digest not in (b"", self._saved_digest):
            await in_thread(write_durably, self._path, policy.SerializeToString())
            self._saved_digest = policy.digest

    async def _install_bundle(self, credentials: Credentials) -> None:
        policy, loaded = credentials.policy.message, credentials.loaded
        # Install each bundle once, or daemons that share a directory would undo each other's updates.
        if not policy.digest or policy.trust_bundle in (b"", self._installed_bundle):
            return
        # A backup that was restored with a new CA still names the old one.
        if is_trusted(loaded.leaf, policy.trust_bundle):
            await in_thread(certificates.install_bundle, credentials.files.ca.parent, policy.trust_bundle)
            self._installed_bundle = policy.trust_bundle

    async def _renew(self, credentials: Credentials) -> None:
        loaded = credentials.loaded
        response = await renew_certificate(self._masters)
        await self.reload()
        if credentials.loaded is loaded:  # Otherwise the files were replaced in the meantime, perhaps with a new key.
            await in_thread(certificates.write_public, credentials.files.certificate, response.certificate)
            await self.reload()


def _needs_renewal(credentials: Credentials) -> bool:
    loaded = credentials.loaded
    # Renew well before `clusterctl status` and the alerts warn of the expiry.
    is_expiring = credentials.expires_ms / 1_000 - time.time() < 2 * certificates.RENEWAL_WINDOW.total_seconds()
    return is_expiring or not is_trusted(loaded.leaf, certificates.split_bundle(loaded.bundle)[0])


async def _wait(event: asyncio.Event, timeout_s: float) -> bool:
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            await event.wait()
    return event.is_set()

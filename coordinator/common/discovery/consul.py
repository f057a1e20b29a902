"""Discovery through Consul: daemons register with a health check and watch each other with blocking queries.

An anti-entropy loop compares the desired registration with the Consul agent's every few seconds and registers again if
they differ. This handles both outages and data loss in Consul. The token is part of a registration: the agent keeps it,
and needs it for every later update of the catalog. With a revoked one, a check would keep its last status for ever.

Query results are cached under three rules:

1. An error never changes the known masters. The last result remains, with the configured masters as a fallback.
2. Health is unknown from the first failed request until Consul has been back long enough for every daemon to register
   and be checked again. A restarted Consul shows every instance as critical, or none at all, which says nothing about
   the workers. Health is also unknown while Consul rejects the query, for example after a token is revoked, because the
   cached result would never be refreshed.
3. Only this cluster's entries count (see consul_entries.py), so clusters can share one Consul.

A daemon registers once it knows its cluster's id. A master learns it at bootstrap. A new worker learns it from the
leader's Welcome, which precedes its admission.

A daemon that crashes and returns on another agent leaves its entry on the first, which it cannot reach. That entry's
check names the earlier process, so it fails even if the address is the same, and the agent drops it after
DEREGISTER_AFTER_S. Until then the daemon removes it from the catalog, again whenever that agent puts it back.

A daemon changes only its own checks. Consul stores maintenance mode as a separate check, so that mode survives a
new registration and a restart of the daemon.

Blocking queries follow Consul's guidelines: reset the index to 0 if it decreases, allow a sixteenth more than the
requested wait plus a margin, and pause for QUERY_INTERVAL_S between queries in case the index changes constantly.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import random
import re
from typing import Any

from consul import Check
from consul.exceptions import ACLDisabled, ACLPermissionDenied, BadRequest, ClientError

from coordinator.common.config.addresses import split_address
from coordinator.common.config.settings import ClusterConfig, ConsulSettings, MasterSettings
from coordinator.common.discovery import consul_entries
from coordinator.common.discovery.consul_access import load_access
from coordinator.common.discovery.consul_client import ConsulClient
from coordinator.common.discovery.consul_entries import LAYER_CHECK_PREFIX, Entry, parse_health
from coordinator.common.discovery.interface import (
    ConsulState,
    HealthySet,
    LayerCheck,
    MasterAddress,
    OtherCluster,
    Registration,
)
from coordinator.common.runtime.backoff import Backoff

logger = logging.getLogger(__name__)

MEMBERSHIP_CHECK_PREFIX = "service:"
SERVICE_MAINTENANCE_PREFIX = "_service_maintenance:"
NODE_MAINTENANCE_CHECK = "_node_maintenance"
ANTI_ENTROPY_PERIOD_S = 3.0
REQUEST_TIMEOUT_S = 2.0
STOP_TIMEOUT_S = 2.0
QUERY_INTERVAL_S = 0.1
POLL_WAIT_S = 25.0
"""How long a blocking query waits for a change. Consul adds up to 1/16, and 1.22.4 drops a reply after 30 s."""
CHECK_TIMEOUT_S = 1.0
DEREGISTER_AFTER_S = 3600.0
"""Consul deregisters a daemon that has been critical for this long."""
BACKOFF_S_MIN = 0.25
BACKOFF_S_MAX = 5.0
REGISTRATION = "service registration"
REJECTIONS = (BadRequest, ClientError, ACLDisabled, ACLPermissionDenied)
META_VALUE_CHARACTERS_MAX = 512
"""Length to which service metadata values are truncated, because Consul rejects longer ones."""


class ConsulDiscovery:
    """The Consul implementation of `Discovery`. `verifies_masters` says whether the cluster uses TLS."""

    def __init__(
        self,
        settings: ConsulSettings,
        masters: tuple[MasterSettings, ...],
        cluster_name: str,
        rng: random.Random | None = None,
        *,
        verifies_masters: bool = False,
    ) -> None:
        self._settings = settings
        self._access = load_access(settings, os.environ)
        self._configured = tuple(MasterAddress(master.id, master.grpc_address) for master in masters)
        self._cluster_name = cluster_name
        self._cluster_id = ""
        self._verifies_masters = verifies_masters
        self._rng = rng or random.Random()
        self._client: ConsulClient | None = None
        self._desired: Registration | None = None
        self._registered_token: str | None = None
        """The token of this process's last registration; None before the first. The agent does not reveal it."""
        self._has_stale_entries: bool | None = None
        """Whether the catalog has ever listed this daemon on another node; None until it has been asked."""
        self._has_changed = asyncio.Event()
        self._views: dict[str, tuple[Entry, ...] | None] = {}
        """The last reported entries of all clusters, by watched service name; None before the first response."""
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._failing: dict[str, str] = {}
        """Consul's error, or "" if it did not respond, by the name of each background task whose request failed."""
        self._states: dict[str, ConsulState] = {}
        """The outcome of each background task's last request, by task name: a watched service, or `REGISTRATION`."""
        self._logged_rejections: set[str] = set()
        """Rejections already logged, so that each is logged once."""
        self._trusted_from_s = 0.0
        """The event loop time from which Consul's health data is trusted."""
        self.is_in_maintenance = False

    async def start(self) -> None:
        """Start watching the masters and maintaining the registration. Return immediately."""
        if self._client is not None:
            return
        self._client = ConsulClient(self._access, self._settings.datacenter)
        self._tasks[REGISTRATION] = asyncio.create_task(self._keep_registered(self._client))
        for service in {self._settings.coordinator_service, *self._views}:
            self._watch(service)

    async def stop(self) -> None:
        """Stop the background tasks and deregister, within STOP_TIMEOUT_S."""
        client, self._client = self._client, None
        if client is None:
            return
        tasks, desired = list(self._tasks.values()), self._desired
        self._tasks.clear()
        self._desired = None
        try:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            if desired is not None and self._cluster_id:
                async with asyncio.timeout(STOP_TIMEOUT_S):
                    await self._deregister(client, self._service_id(desired))
        except Exception as error:
            logger.warning("failed to deregister from Consul at %s: %s", self._access, describe(error))
        finally:
            await client.close()

    async def _deregister(self, client: ConsulClient, service_id: str) -> None:
        if SERVICE_MAINTENANCE_PREFIX + service_id in await _read_checks(client, service_id):
            logger.info("%s stays registered in Consul, which would otherwise forget its maintenance mode", service_id)
        else:
            await client.agent.service.deregister(service_id)

    def reload(self, config: ClusterConfig) -> None:
        """Use the configuration's token for further requests, unless a token file overrides it."""
        if self._client is not None and not self._access.token_file:
            self._client.token = config.discovery.consul.token or None
            self._has_changed.set()

    def set_cluster_id(self, cluster_id: str) -> None:
        """Say which cluster this daemon belongs to. It is registered once the id is not empty."""
        if cluster_id != self._cluster_id:
            self._cluster_id = cluster_id
            self._has_changed.set()

    async def masters(self) -> tuple[MasterAddress, ...]:
        """Return the leader, then healthy masters, unhealthy masters, and those known only from the configuration."""
        return consul_entries.masters_to_try(
            self._views.get(self._settings.coordinator_service) or (),
            cluster_id=self._cluster_id,
            cluster_name=self._cluster_name,
            configured=self._configured,
            verifies_masters=self._verifies_masters,
        )

    async def register(self, registration: Registration) -> None:
        """Set the desired registration. A background task sends it to Consul."""
        self._desired = registration
        self._has_changed.set()

    def healthy(self, service: str) -> HealthySet:
        """Return this cluster's instances whose membership checks pass. The first call starts watching the service."""
        self._watch(service)
        view = self._trusted_view(service)
        if view is None:
            return HealthySet(known=False, refusal=self._failing.get(service, ""))
        own = (entry for entry in view if entry.cluster_id == self._cluster_id)
        return HealthySet(known=True, ids=frozenset(entry.daemon_id for entry in own if entry.is_passing))

    def clusters_with_same_name(self) -> tuple[OtherCluster, ...]:
        """Return the other running clusters that have this one's name; none while health is unknown."""
        return consul_entries.clusters_with_same_name(
            self._trusted_view(self._settings.coordinator_service) or (),
            cluster_id=self._cluster_id,
            cluster_name=self._cluster_name,
        )

    def _trusted_view(self, service: str) -> tuple[Entry, ...] | None:
        """Return a service's entries, or None while their health is unknown."""
        is_trusted = self._client is not None and not self._failing and self._loop_time_s() >= self._trusted_from_s
        return self._views.get(service) if is_trusted else None

    @property
    def consul_state(self) -> ConsulState:
        """The worst outcome among the latest requests."""
        worst_first: tuple[ConsulState, ...] = ("token rejected", "request rejected", "unreachable", "connected")
        return min(self._states.values(), key=worst_first.index) if self._states else "connecting"

    @property
    def settle_s(self) -> float:
        """How long Consul's health data is ignored after an outage."""
        # Time to register again, wait for the first check, and complete it.
        return ANTI_ENTROPY_PERIOD_S + self._settings.check_interval_s + CHECK_TIMEOUT_S

    async def _keep_registered(self, client: ConsulClient) -> None:
        """Reconcile the registration at startup, on every change, and periodically."""
        backoff = Backoff(BACKOFF_S_MIN, BACKOFF_S_MAX, self._rng, jitter=0.5)
        while True:
            self._has_changed.clear()
            delay_s = ANTI_ENTROPY_PERIOD_S
            try:
                async with asyncio.timeout(REQUEST_TIMEOUT_S):
                    await client.reread_token()
                    await self._reconcile(client)
                self._record_response(REGISTRATION)
                backoff.reset()
            except Exception as error:
                # Catch everything: if this loop ended, the daemon would never register again.
                self._record_failure(REGISTRATION, error)
                delay_s = backoff.next_s()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(delay_s):
                    await self._has_changed.wait()

    async def _reconcile(self, client: ConsulClient) -> None:
        """Register the service unless the Consul agent already has an identical entry with the current token."""
        desired = self._desired
        if desired is None or not self._cluster_id:
            await client.status.leader()
            return
        service_id = self._service_id(desired)
        address, port = split_address(desired.grpc_address)
        tags = list(desired.tags)
        meta = self._meta(desired)
        services = await client.agent.services(filter_expr=f'ID == "{service_id}"')
        actual = services.get(service_id)
        actual_checks = await _read_checks(client, service_id)
        check_ids = set(actual_checks)
        self.is_in_maintenance = bool(check_ids & {SERVICE_MAINTENANCE_PREFIX + service_id, NODE_MAINTENANCE_CHECK})
        checks = [self._membership_check(desired), *(self._layer_check(desired, layer) for layer in desired.layers)]
        desired_ids = {check["CheckID"] for check in checks}
        token = client.token or ""
        is_same = (
            actual is not None
            and token == self._registered_token
            and (actual["Service"], actual["Address"], actual["Port"]) == (desired.service, address, port)
            and (actual["Tags"] or []) == tags
            and (actual["Meta"] or {}) == meta
            and desired_ids <= check_ids
        )
        if not is_same:
            await client.agent.service.register(
                desired.service,
                service_id=service_id,
                address=address,
                port=port,
                tags=tags,
                meta=meta,
                check=checks[0],
                extra_checks=checks[1:],
            )
            self._registered_token = token
            logger.info("registered in Consul as %s of service %s, tags %s", service_id, desired.service, tags)
        # Consul's `replace-existing-checks` would also remove the operator's checks.
        for check_id in check_ids - desired_ids:
            if check_id.startswith((MEMBERSHIP_CHECK_PREFIX, LAYER_CHECK_PREFIX)):
                await client.agent.check.deregister(check_id)
        # The query costs Consul a pass over all instances, so only a daemon that has moved repeats it.
        own_check = actual_checks.get(MEMBERSHIP_CHECK_PREFIX + service_id)
        if own_check and self._has_stale_entries is not False:
            await self._remove_stale_entries(client, desired, own_node=own_check["Node"])

    async def _remove_stale_entries(self, client: ConsulClient, registration: Registration, *, own_node: str) -> None:
        """Remove this daemon's failing entries on other nodes from the catalog."""
        service_id = self._service_id(registration)
        _, results = await client.health.service(registration.service, filter_expr=f'Service.ID == "{service_id}"')
        elsewhere = [entry for entry in parse_health(results) if entry.node != own_node]
        self._has_stale_entries = bool(elsewhere or self._has_stale_entries)
        for entry in elsewhere:
            # One that passes has not been checked since, or belongs to a second process with this id.
            if not entry.is_passing:
                await client.remove_from_catalog(entry.node, service_id)
                logger.info("removed the stale entry of %s on Consul node %s", service_id, entry.node)

    def _membership_check(self, registration: Registration) -> dict[str, Any]:
        """Build the Consul check of the daemon's `health_path`, which must pass before a new worker is admitted."""
        check = Check.http(
            f"http://{registration.http_address}{registration.health_path}",
            interval=go_duration(self._settings.check_interval_s),
            timeout=go_duration(CHECK_TIMEOUT_S),
            deregister=go_duration(DEREGISTER_AFTER_S),
        )
        return {"CheckID": MEMBERSHIP_CHECK_PREFIX + self._service_id(registration), **check}

    def _layer_check(self, registration: Registration, layer: LayerCheck) -> dict[str, Any]:
        """Build the Consul HTTP or TCP check for one application health check. It does not affect membership."""
        url = f"http://{registration.http_address}{layer.path}"
        return {
            "CheckID": f"{LAYER_CHECK_PREFIX}{self._service_id(registration)}:{layer.name}",
            "Name": layer.name,
            "Interval": go_duration(layer.interval_s or self._settings.check_interval_s),
            "Timeout": go_duration(layer.timeout_s or CHECK_TIMEOUT_S),
            "FailuresBeforeCritical": layer.failure_threshold,
            **({"HTTP": url} if layer.path else {"TCP": registration.grpc_address}),
        }

    def _watch(self, service: str) -> None:
        """Start watching a service unless it is already watched."""
        self._views.setdefault(service, None)
        if self._client is not None and service not in self._tasks:
            self._tasks[service] = asyncio.create_task(self._follow(self._client, service))

    async def _follow(self, client: ConsulClient, service: str) -> None:
        """Keep the cached instances of one service up to date."""
        backoff = Backoff(BACKOFF_S_MIN, BACKOFF_S_MAX, self._rng, jitter=0.5)
        index = 0
        while True:
            try:
                new_index, entries = await self._query_health(client, service, index)
                self._views[service] = parse_health(entries)
                self._record_response(service)
                backoff.reset()
                index = new_index if new_index >= index else 0
                await asyncio.sleep(QUERY_INTERVAL_S)
            except Exception as error:
                # Catch everything: if this loop ended, the cache would stay stale forever.
                self._record_failure(service, error)
                index = 0
                await asyncio.sleep(backoff.next_s())

    async def _query_health(self, client: ConsulClient, service: str, index: int) -> tuple[int, list[dict[str, Any]]]:
        """Wait for a change after `index`, unless it is 0. Return the new index and the service's entries."""
        while True:
            token = client.token
            try:
                async with asyncio.timeout(POLL_WAIT_S * 17 / 16 + REQUEST_TIMEOUT_S if index else REQUEST_TIMEOUT_S):
                    new_index, entries = await client.health.service(
                        service, index=index or None, wait=go_duration(POLL_WAIT_S)
                    )
                return int(new_index), entries
            except ACLPermissionDenied:
                # Consul checks the token again when the query returns, which can be long after a rotation.
                await client.reread_token()
                if client.token == token:
                    raise

    def _record_response(self, task: str) -> None:
        """Record that Consul answered a background task. If that ends an outage, ignore health data for `settle_s`."""
        if set(self._failing) == {task}:
            self._trusted_from_s = self._loop_time_s() + self.settle_s
            logger.info("Consul at %s is reachable again", self._access)
        self._failing.pop(task, None)
        self._states[task] = "connected"

    def _record_failure(self, task: str, error: Exception) -> None:
        """Record and log a failed request."""
        if isinstance(error, REJECTIONS):
            # A rejection needs an operator. Health data stays valid unless the health query itself was rejected.
            message = f"{task}: {describe(error)}"
            if message not in self._logged_rejections:
                self._logged_rejections.add(message)
                logger.error("Consul at %s rejected a request: %s", self._access, message)
            if task == REGISTRATION:
                self._record_response(task)  # Consul is reachable.
            else:
                self._failing[task] = describe(error)
            self._states[task] = "token rejected" if isinstance(error, ACLPermissionDenied) else "request rejected"
            return
        if not self._failing:
            logger.warning("Consul at %s is unreachable (%s): %s", self._access, task, describe(error))
        self._failing[task] = ""
        self._states[task] = "unreachable"

    def _service_id(self, registration: Registration) -> str:
        return consul_entries.service_id(self._cluster_id, registration.id)

    def _meta(self, registration: Registration) -> dict[str, str]:
        """Build service metadata within Consul's limits on keys and values."""
        pairs = {re.sub(r"[^A-Za-z0-9_-]", "_", name): value for name, value in registration.meta}
        pairs |= {
            "id": registration.id,
            "cluster": self._cluster_name,
            "cluster_id": self._cluster_id,
            "grpc_address": registration.grpc_address,
            "http_address": registration.http_address,
        }
        return {name: value[:META_VALUE_CHARACTERS_MAX] for name, value in pairs.items()}

    @staticmethod
    def _loop_time_s() -> float:
        return asyncio.get_running_loop().time()


async def _read_checks(client: ConsulClient, service_id: str) -> dict[str, dict[str, Any]]:
    """Return a service's checks by id, and that of its node's maintenance mode if that is on."""
    selection = f'ServiceID == "{service_id}" or CheckID == "{NODE_MAINTENANCE_CHECK}"'
    return dict(await client.agent.checks(filter_expr=selection))


def go_duration(duration_s: float) -> str:
    """Format a duration for Consul, for example `1500ms`."""
    return f"{round(duration_s * 1000)}ms"


def describe(error: Exception) -> str:
    """Format an error as one line. Timeouts have no message, so fall back to the type name."""
    return " ".join(str(error).split()) or type(error).__name__

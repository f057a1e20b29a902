"""Decide whether a machine serves, and describe that or what it is waiting for.

Only the master, the workers and the shards decide. The summary's other lines never delay it.
Nothing here advises erasing a machine, unless it is only just joining.
"""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from contextlib import suppress

from coordinator.api import records
from coordinator.apps.serve.release import settle_release
from coordinator.apps.serve.workers import staying_worker_ids
from coordinator.cli.status import survival_text
from coordinator.client import ClusterClient
from coordinator.common.config.addresses import join_address, split_address
from coordinator.common.config.loader import worker_settings
from coordinator.common.console.output import join_lines
from coordinator.common.model.errors import CoordinatorError
from coordinator.common.rpc.retry import may_retry
from coordinator.fleet.quotas.policy import describe_user_budget
from coordinator.fleet.tasks.balancing.pool import SERVING
from coordinator.local.machine import TOKEN_NAME, Machine, MachineCluster

TOKEN_DAYS = 365
PROBE_TIMEOUT_S = 2.0


class NotServing(Exception):
    """The machine does not serve yet. The message says why."""


class AppFails(NotServing):
    """A worker of the machine cannot start the app."""


def describe_serving(machine: Machine, cluster: MachineCluster, client: ClusterClient) -> str:
    """Describe the cluster once this machine serves the app and has its token. Raises NotServing until then."""
    token = machine.directory / TOKEN_NAME
    worker = worker_settings(cluster.config, machine.worker_id)
    try:
        status = client.status()
        views = client.nodes.list().nodes
        instance = client.tasks.catalog().instances.get(worker.id)
    except CoordinatorError:
        raise NotServing("waiting for an answer from the leader; see `clusterctl masters list`") from None
    _require_master(machine, cluster, status)
    worker_ids = staying_worker_ids(machine, cluster)
    _require_app(worker_ids, status)
    # A worker is "starting" until the app's startup hooks have run, and they may yet fail.
    connected = {view.node.id for view in views if view.connected and view.metrics.health in SERVING}
    if not connected.issuperset(worker_ids) or not (instance and instance.is_alive):
        raise NotServing("waiting for this machine's workers to start")
    if status.shards_unavailable:
        raise NotServing("some shards are unavailable; see `clusterctl status`")
    if not token.exists():
        raise NotServing("waiting for the first token")
    release = _describe_release(machine, cluster, worker.app)

    budget = "see `clusterctl quota show`"
    with suppress(CoordinatorError):
        budget = describe_user_budget(client.quotas.usage().accounts[0].limits)
    table_errors: list[str] = []
    with suppress(CoordinatorError):
        table_errors = [each.table_error for each in client.scaling.status().pools if each.table_error]
    scheme = "https" if worker.gateway_tls else "http"
    address = instance.gateway_address
    if worker.gateway_tls and worker.gateway_bind:  # The certificate does not name this machine.
        address = join_address("localhost", split_address(worker.gateway_bind)[1])
    return join_lines(
        f"Serving {worker.app} from {machine.directory}.",
        f"  release  {release}",
        *([f"  workers  {len(worker_ids)}, behind one gateway port"] if len(worker_ids) > 1 else []),
        f"  survives {describe_survival(status)}",
        f"  gateway  {scheme}://{address}/v1/tasks (CA: {cluster.certificates / 'authority.crt'})",
        f"  token    in {token}, valid for {TOKEN_DAYS} days from the first start",
        f"  budget   {budget}",
        f"  manage   export CLUSTER_CONFIG={shlex.quote(str(machine.config_path))}; clusterctl status",
        *(f"error: {error}" for error in table_errors),
    )


def describe_survival(status: records.GetStatusResponse) -> str:
    """Describe how many failures the cluster can tolerate.

    This is printed only once, so it gives no count while the replicas on other machines are still catching up.
    """
    if len(status.masters) > 1 and status.shards_short_of_replicas:
        return "fewer failures until all replicas are in sync; see `clusterctl status`"
    return survival_text(status)


def _require_master(machine: Machine, cluster: MachineCluster, status: records.GetStatusResponse) -> None:
    own = next((each for each in status.masters if each.id == machine.master_id), None)
    if own is None or own.role != "unreachable":
        return
    try:
        with ClusterClient([own.grpc_address], credentials=cluster.credentials(), timeout_s=PROBE_TIMEOUT_S) as direct:
            direct.masters.list()
    except CoordinatorError:
        raise NotServing("waiting for this machine's master to start") from None
    problem = f"the other machines cannot reach this one at {own.grpc_address}"
    advice = "if that lasts, open ports 7101 to 7551 to them"
    if machine.is_joining:
        host = split_address(own.grpc_address)[0]
        advice += (
            f"; if the address is wrong, run `clusterctl machines remove {host} --drain`, "
            f"erase {machine.directory}, and join again with --host"
        )
    raise NotServing(f"{problem}; {advice}")


def _require_app(worker_ids: Sequence[str], status: records.GetStatusResponse) -> None:
    failed = [each for each in worker_ids if each in status.app_errors]
    if not failed:
        return
    error = status.app_errors[failed[0]]
    if len(failed) < len(worker_ids):
        error += " (if the app can run only once on a machine, use --workers 1)"
    raise AppFails(error)


def _describe_release(machine: Machine, cluster: MachineCluster, app: str) -> str:
    try:
        release = settle_release(machine, cluster, app)
    except CoordinatorError as error:
        release = "" if may_retry(error) else f"unknown ({error})"
    if not release:
        raise NotServing("waiting for the release to load")
    return release

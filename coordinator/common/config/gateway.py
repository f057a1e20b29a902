"""The rule that a gateway on the network has `gateway_tls` set, one way or the other.

A default would either send bearer tokens unencrypted, or change the scheme of an existing cluster at its upgrade.
"""

from collections.abc import Sequence

from coordinator.common.config.addresses import is_loopback
from coordinator.common.config.settings import AUTOMATIC_ADDRESS, MasterSettings, WorkerSettings
from coordinator.common.model.errors import ConfigError

TLS_VARIABLE = "CLUSTER__WORKER__GATEWAY_TLS"


def is_on_network(worker: WorkerSettings, masters: Sequence[MasterSettings]) -> bool:
    """Return whether the worker's gateway would listen beyond loopback, if it had an app."""
    if not worker.gateway_address:
        return False
    critical = worker.critical_bind or worker.critical_address
    if critical and not is_loopback(critical):
        return True
    if worker.gateway_address == AUTOMATIC_ADDRESS and not worker.gateway_bind:
        return not all(is_loopback(master.grpc_address) for master in masters)
    return not is_loopback(worker.gateway_bind or worker.gateway_address)


def lacks_tls_choice(worker: WorkerSettings, masters: Sequence[MasterSettings]) -> bool:
    """Return whether the worker would be refused, if it had an app."""
    return worker.gateway_tls is None and is_on_network(worker, masters)


def describe_tls_choice(worker_id: str) -> str:
    """Say what to write, for one worker or, without an id, for all."""
    gateway = f"the gateway of {worker_id}" if worker_id else "a worker's gateway"
    return (
        f"gateway_tls is not set, and {gateway} would take bearer tokens from the network; under [worker] in "
        "cluster.toml, write `gateway_tls = true` for HTTPS, or `gateway_tls = false` for plain HTTP, which keeps "
        "an existing cluster's callers working; a worker that joins with a token reads the masters' file, or "
        f"{TLS_VARIABLE}"
    )


def check_tls_choice(worker: WorkerSettings, masters: Sequence[MasterSettings]) -> None:
    """Raise ConfigError if the worker has a gateway on the network, and `gateway_tls` is not set."""
    if worker.app and lacks_tls_choice(worker, masters):
        raise ConfigError([describe_tls_choice(worker.id)])

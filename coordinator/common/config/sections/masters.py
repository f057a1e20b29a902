"""The [masters.ID] tables and the [security] section of cluster.toml, which clients read too."""

from dataclasses import dataclass
from typing import Annotated, Literal

from coordinator.common.config.addresses import check_address
from coordinator.common.model.options import DIRECTORY, PATH, TableName, Validator

DEFAULT_CLUSTER_NAME = "cluster"
ADDRESS = Validator(check_address)
MASTER_BIND = Validator(lambda address: check_address(address, allow_wildcard=True) if address else None)


@dataclass(frozen=True, slots=True)
class MasterSettings:
    """Addresses of one master. A new cluster needs the same list of 1, 3 or 5 masters on every daemon. Three tolerate
    one failure; five tolerate two."""

    id: Annotated[str, TableName()]
    grpc_address: Annotated[str, ADDRESS]
    """gRPC address for clients and workers."""
    peer_address: Annotated[str, ADDRESS]
    """Raft address for the other masters."""
    http_address: Annotated[str, ADDRESS]
    """Address of /health and /metrics. They are read-only but unauthenticated, so use loopback or a trusted network."""
    grpc_bind: Annotated[str, MASTER_BIND] = ""
    """Address to listen on, if it differs from grpc_address, as with NAT or a published container port."""
    peer_bind: Annotated[str, MASTER_BIND] = ""
    """Address to listen on, if it differs from peer_address."""
    http_bind: Annotated[str, MASTER_BIND] = ""
    """Address to listen on, if it differs from http_address."""


@dataclass(frozen=True, slots=True)
class SecuritySettings:
    """Authentication on all gRPC and peer ports."""

    mode: Literal["mtls", "plaintext"] = "mtls"
    """"mtls" requires a certificate from the cluster's CA, whose role sets the caller's permissions; see `clusterctl
    certs`. "plaintext" gives every caller full access and is only allowed on loopback addresses."""
    directory: Annotated[str, DIRECTORY, PATH] = "certificates"
    """Location of authority.crt, ROLE-ID.crt and ROLE-ID.key, relative to the configuration file. Masters need the
    CA key, authority.key, to renew certificates, accept join tokens and take backups. Workers never need it."""

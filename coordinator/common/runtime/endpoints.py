"""Choose the addresses that a daemon binds and advertises, and refuse those that other machines cannot reach.

These functions resolve host names, so call them in a thread.
"""

from __future__ import annotations

import logging
import socket
from collections.abc import Sequence
from dataclasses import dataclass

from coordinator.common.config.addresses import LOOPBACK, is_loopback, is_wildcard, join_address, split_address
from coordinator.common.config.gateway import check_tls_choice
from coordinator.common.config.settings import AUTOMATIC_ADDRESS, MasterSettings, WorkerSettings
from coordinator.common.model.errors import ConfigError

DERIVED_PORT_OFFSET = 50
DERIVED_FROM = {"peer": "grpc", "critical": "gateway"}
"""The ports that, by default, are `DERIVED_PORT_OFFSET` above another."""
DEFAULT_ROUTE_PROBES = ("198.51.100.1:9", "[2001:db8::1]:9")
"""Addresses reserved for documentation, which only a default route matches."""

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class WorkerPort:
    """One port of a worker."""

    bind: str
    address: str
    """The address to advertise. Port 0 stands for the bound port."""

    def advertised(self, bound: str) -> str:
        """Return the address to advertise, given the address that the server has bound."""
        host, port = split_address(self.address)
        return join_address(host, port or split_address(bound)[1])


def check_master(master: MasterSettings, masters: Sequence[MasterSettings]) -> None:
    """Raise ConfigError if a master would unintentionally listen only on loopback."""
    problems = []
    for kind in ("grpc", "peer", "http"):
        address, option = getattr(master, f"{kind}_address"), f"masters.{master.id}.{kind}"
        if getattr(master, f"{kind}_bind"):
            continue
        if problem := _loopback_name_problem(option, address):
            problems.append(problem)
        elif kind != "http" and is_loopback(address) and (remote := _remote_addresses(masters, kind)):
            problems.append(_loopback_problem(option, address, remote[0], "this machine's name or IP address"))
    if problems:
        raise ConfigError(problems)


def worker_endpoints(worker: WorkerSettings, masters: Sequence[MasterSettings]) -> dict[str, WorkerPort]:
    """Return the endpoints "grpc" and "http", and any of "gateway", "critical" and "peer". Raises ConfigError."""
    check_tls_choice(worker, masters)
    remote, endpoints, ip_here = _remote_addresses(masters, "grpc"), dict[str, WorkerPort](), ""
    kinds = ["grpc", "http"]
    if worker.app and worker.gateway_address:
        kinds += ["gateway"] if worker.stateless else ["gateway", "critical"]
    if not worker.stateless:
        kinds.append("peer")
    for kind in kinds:
        address, bind = getattr(worker, f"{kind}_address"), getattr(worker, f"{kind}_bind")
        if not address:
            base = endpoints[DERIVED_FROM[kind]]
            own = join_address(split_address(base.address)[0], split_address(bind)[1]) if bind else ""
            endpoints[kind] = WorkerPort(bind or _derive(kind, base.bind), own or _derive(kind, base.address))
            continue
        if address == AUTOMATIC_ADDRESS and bind:
            address = bind
        if is_wildcard(address) or (address == AUTOMATIC_ADDRESS and not bind):
            ip_here = ip_here or (own_ip(remote) if remote else LOOPBACK)
            port = split_address(address)[1]
            if is_wildcard(address) and not bind:  # An HTTP listener accepts only its own IP version.
                bind = join_address("::" if ":" in ip_here else "0.0.0.0", port)
            address = join_address(ip_here, port)
        elif remote and not bind and (problem := _loopback_name_problem(f"worker.{kind}", address)):
            raise ConfigError([problem])
        # The other ports may stay on loopback, for a local Consul agent or proxy.
        if remote and kind in ("grpc", "peer") and is_loopback(address):
            advice = f'"0.0.0.0:{split_address(address)[1]}" to detect this machine\'s address'
            raise ConfigError([_loopback_problem(f"worker.{kind}", address, remote[0], advice)])
        endpoints[kind] = WorkerPort(bind or address, address)
    return endpoints


def _derive(kind: str, base_address: str) -> str:
    host, port = split_address(base_address)
    if port + DERIVED_PORT_OFFSET > 65_535:
        raise ConfigError(
            [f"no {kind} port fits {DERIVED_PORT_OFFSET} above {base_address}; set worker.{kind}_address"]
        )
    return join_address(host, port and port + DERIVED_PORT_OFFSET)


def local_address(bound: str) -> str:
    """Return the address at which a process reaches its own server. Behind NAT, the advertised one may not work."""
    host, port = split_address(bound)
    return join_address("::1" if ":" in host else LOOPBACK, port) if is_wildcard(bound) else bound


def _remote_addresses(masters: Sequence[MasterSettings], kind: str) -> list[str]:
    return [address for master in masters if not is_loopback(address := getattr(master, f"{kind}_address"))]


def own_ip(masters: Sequence[str]) -> str:
    """Return the local IP address that routes to a master.

    Falls back to the default route, because the masters' names may not be in DNS yet, or may resolve to loopback here.
    """
    for address in (*masters, *DEFAULT_ROUTE_PROBES):
        for ip in _resolve(address):
            try:
                with socket.socket(socket.AF_INET6 if ":" in ip else socket.AF_INET, socket.SOCK_DGRAM) as probe:
                    probe.connect((ip, split_address(address)[1]))  # For UDP this sends nothing.
                    ip_here = str(probe.getsockname()[0])
            except OSError:
                continue
            if not is_loopback(join_address(ip_here, 0)):
                route = f"the route to the master at {address}" if address in masters else "the default route"
                _log.info("advertising %s, the source address of %s; see worker.grpc_address", ip_here, route)
                return ip_here
    raise ConfigError(
        [
            f"cannot detect this machine's address: no network route to the masters at {', '.join(masters)}; "
            "check DNS and routing, or set the addresses in [worker]"
        ]
    )


def _resolve(address: str) -> list[str]:
    """Return the IP addresses of `host:port`, if any. IPv4 comes first, because 0.0.0.0 does not accept IPv6."""
    try:
        found = socket.getaddrinfo(*split_address(address), type=socket.SOCK_STREAM)
    except OSError:
        return []
    return sorted((str(each[4][0]) for each in found), key=lambda ip: ":" in ip)


def _loopback_name_problem(option: str, address: str) -> str:
    """Detect a host name that resolves to loopback. Debian maps a machine's own name to 127.0.1.1."""
    ips = [] if is_loopback(address) else _resolve(address)
    if not ips or not all(is_loopback(join_address(ip, 0)) for ip in ips):
        return ""
    return (
        f'{option}_address = "{address}" resolves to the loopback address {ips[0]} here, so other machines could not '
        f'connect; set {option}_bind = "0.0.0.0:{split_address(address)[1]}", or correct the hosts file'
    )


def _loopback_problem(option: str, address: str, master: str, advice: str) -> str:
    return f'{option}_address = "{address}" is a loopback address, but a master is at {master}; use {advice}'

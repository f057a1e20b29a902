"""Rules that span daemons: unique ids and addresses, the number of masters, and plaintext only on loopback."""

from collections.abc import Sequence
from typing import Protocol

from coordinator.common.config.addresses import is_loopback, is_wildcard, split_address
from coordinator.common.config.diagnostics import Report
from coordinator.common.config.sections.masters import MasterSettings, SecuritySettings
from coordinator.common.config.toml import KeyPath

MASTERS_MAX = 7


class _Config(Protocol):
    """What `ClusterConfig` and `ClientConfig` share."""

    @property
    def masters(self) -> tuple[MasterSettings, ...]: ...

    @property
    def masters_changed(self) -> bool: ...

    @property
    def security(self) -> SecuritySettings: ...


def check_daemons(config: _Config, report: Report, *, worker_ids: Sequence[str]) -> None:
    """Record violations in `report`."""
    daemons = [("masters", master.id) for master in config.masters] + [("workers", each) for each in worker_ids]
    listeners: dict[tuple[str, int], KeyPath] = {}
    for table in (*daemons, ("worker",)):
        if config.security.mode == "plaintext" and report.values.get(tls := (*table, "gateway_tls")) is True:
            report.reject(tls, 'needs the worker\'s certificate; set security.mode = "mtls"')
        for key in ("grpc_address", "peer_address", "grpc_bind", "peer_bind"):
            path = (*table, key)
            if config.security.mode == "plaintext" and report.is_valid(path) and not is_loopback(_text(report, path)):
                risk = f"with {report.describe(path)} gives full access to anyone on the network"
                report.reject(("security", "mode"), f'{risk}; use "mtls", or loopback addresses only')
        for kind in ("grpc", "peer", "http", "gateway", "critical"):
            path, bind = (*table, f"{kind}_address"), (*table, f"{kind}_bind")
            if not report.values.get(path) or not report.is_valid(path):
                continue
            address = report.values[path]
            host, port = split_address(address.lower())
            if port and _text(report, bind).endswith(":0"):
                report.reject(bind, f"needs a fixed port because {report.describe(path)} has one", path)
            if is_wildcard(address):
                host = str(table)  # It stands for a different address on each machine.
            # When workers are listed, [worker] only supplies their defaults.
            if port and not (table == ("worker",) and worker_ids):
                first = listeners.setdefault(("127.0.0.1" if host == "localhost" else host, port), path)
                if first != path:
                    report.reject(path, f"is taken by {report.describe(first)}; use another port", first)

    # These errors come last because an error on a table suppresses later ones on its keys.
    ids: dict[str, KeyPath] = {}
    for daemon in daemons:
        # Ids name data directories, and some file systems ignore case.
        if (first := ids.setdefault(daemon[1].casefold(), daemon)) != daemon:
            report.reject(daemon, f"has the same id as {report.describe(first)}; give every daemon a unique id")
    if config.masters_changed and not 1 <= len(config.masters) <= MASTERS_MAX:
        report.reject(("masters",), f"has {len(config.masters)} entries; a cluster has 1 to {MASTERS_MAX} masters")
    elif not config.masters_changed and len(config.masters) not in (1, 3, 5):
        report.reject(("masters",), f"has {len(config.masters)} entries; define 1, 3 or 5 [masters.ID] tables")


def _text(report: Report, path: KeyPath) -> str:
    return str(report.values.get(path, ""))

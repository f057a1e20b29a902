"""The definition of a service. Importable on every platform."""

from __future__ import annotations

from dataclasses import dataclass, field

NAME_PREFIX = "fleet-"
LOG_NAME = "service.log"
ACCOUNTS = {
    "master": "",
    "worker": r"NT AUTHORITY\NetworkService",
    "system-broker": "LocalSystem",
    "hardware-broker": r"NT AUTHORITY\LocalService",
    "counters": "",
}
"""Each role's default account. Empty means the service's own virtual account, whose keys a worker cannot read."""


@dataclass(frozen=True)
class Service:
    """A Python module that runs as a Windows service."""

    id: str
    role: str
    account: str
    arguments: list[str]
    """The interpreter's arguments. Other users may see them, so secrets belong in `environment`."""
    directory: str
    """A private directory for the service's log and keys."""
    working_directory: str
    environment: dict[str, str] = field(default_factory=dict, repr=False)
    stop_timeout_s: int = 30
    """The time allowed for a graceful stop, after which the process is killed."""


def service_name(service_id: str) -> str:
    """Return the name under which Windows knows a service."""
    return NAME_PREFIX + service_id


def needs_password(account: str) -> bool:
    """Return False for built-in, virtual and managed service accounts."""
    name = account.upper()
    return not (name == "LOCALSYSTEM" or name.startswith(("NT AUTHORITY\\", "NT SERVICE\\")) or name.endswith("$"))

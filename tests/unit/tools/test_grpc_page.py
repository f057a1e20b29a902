"""The table of services in proto/README.md agrees with the code."""

import re
from typing import NamedTuple

from coordinator.common.tls.authorization import allowed_roles
from tools.dev.environment import ROOT

CLIENT_ROLES = ("operator", "service", "reader")


class Row(NamedTuple):
    service: str
    purpose: str
    served_by: str
    api: str
    roles: str


def read_rows() -> list[Row]:
    table = (ROOT / "proto/README.md").read_text(encoding="utf-8").partition("## Services")[2]
    lines = [line.strip("|") for line in table.splitlines() if line.startswith("| `")]
    return [Row(*(cell.strip(" `") for cell in line.split("|"))) for line in lines]


def find_in_files(pattern: str, *globs: str) -> set[str]:
    texts = (path.read_text(encoding="utf-8") for glob in globs for path in ROOT.glob(glob))
    return {found for text in texts for found in re.findall(pattern, text)}


def test_each_service_is_listed_once() -> None:
    services = find_in_files(r"(?m)^service (\w+)", "proto/**/*.proto")
    assert sorted(row.service for row in read_rows()) == sorted(services)


def test_a_service_is_public_if_a_client_may_call_it() -> None:
    for row in read_rows():
        methods = [method for method in allowed_roles() if f".{row.service}/" in method]
        allowed = {role.value for method in methods for role in allowed_roles()[method]}
        clients = tuple(role for role in CLIENT_ROLES if role in allowed)
        assert row.roles == {CLIENT_ROLES: "all", (): "none"}.get(clients, ", ".join(clients)), row
        assert row.api == ("Public" if clients else "Internal"), row


def test_each_service_is_registered_by_the_listed_daemons() -> None:
    registration = r"add_(\w+Service)Servicer_to_server"
    on_masters = find_in_files(registration, "coordinator/server/daemon.py", "coordinator/**/server.py")
    on_workers = find_in_files(registration, "worker_agent/daemon/server.py", "worker_agent/tasks/assembly.py")
    assert {row.service for row in read_rows() if row.served_by in ("Masters", "Both")} == on_masters
    assert {row.service for row in read_rows() if row.served_by in ("Workers", "Both")} == on_workers

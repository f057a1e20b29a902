"""Generate the table of gRPC services, from their comments, the daemons that register them, and their roles."""

import re
from collections.abc import Iterator
from pathlib import Path

from google.protobuf.descriptor_pb2 import FileDescriptorProto, FileDescriptorSet

from coordinator.common.tls.authorization import allowed_roles
from coordinator.common.tls.certificates import Role
from tools.benchmarks.page.tables import table
from tools.dev.blocks import replace_block

SERVICES_PAGE = Path("proto/README.md")
CLIENT_ROLES = (Role.OPERATOR, Role.SERVICE, Role.READER)
DAEMON_PACKAGES = {"Masters": "coordinator", "Workers": "worker_agent"}


def render_services(root: Path, descriptor_set: bytes) -> str:
    """Return the text of the page, given protoc's descriptors with source information. Raises MissingBlock."""
    registered = {daemons: _find_registered(root / package) for daemons, package in DAEMON_PACKAGES.items()}
    rows = []
    for name, comment in sorted(_read_services(descriptor_set)):
        purpose = comment.partition(". ")[0].removesuffix(".")
        served_by = ", ".join(daemons for daemons, services in registered.items() if name in services)
        roles = _find_client_roles(name)
        api = "Public" if roles else "Internal"
        rows.append([f"`{name}`", purpose, served_by.capitalize(), api, _describe_roles(roles)])
    body = table(["Service", "Purpose", "Served by", "API", "Client roles"], rows)
    page = (root / SERVICES_PAGE).read_text(encoding="utf-8")
    return replace_block(page, body, name="the services", source="their comments and their roles")


def _read_services(descriptor_set: bytes) -> Iterator[tuple[str, str]]:
    """Yield the name and the comment of each service."""
    for file in FileDescriptorSet.FromString(descriptor_set).file:
        comments = {tuple(each.path): each.leading_comments for each in file.source_code_info.location}
        for index, service in enumerate(file.service):
            comment = comments[FileDescriptorProto.SERVICE_FIELD_NUMBER, index]
            yield service.name, " ".join(comment.split())


def _find_registered(package: Path) -> set[str]:
    """Return the services that a package adds to a server. Only a running daemon could be asked for them."""
    names = set()
    for path in package.rglob("*.py"):
        if "_pb2" not in path.name:
            names.update(re.findall(r"add_(\w+)Servicer_to_server", path.read_text(encoding="utf-8")))
    return names


def _find_client_roles(service: str) -> tuple[Role, ...]:
    """Return the clients' roles that may call at least one method of a service."""
    allowed = {role for method, roles in allowed_roles().items() if f".{service}/" in method for role in roles}
    return tuple(role for role in CLIENT_ROLES if role in allowed)


def _describe_roles(roles: tuple[Role, ...]) -> str:
    if roles == CLIENT_ROLES:
        return "all"
    return ", ".join(role.value for role in roles) or "none"

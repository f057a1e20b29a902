"""clusterctl lb: generate the configuration of a proxy in front of the gateways."""

from __future__ import annotations

import ipaddress
import re
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict, replace
from pathlib import Path
from typing import TypedDict, Unpack

import click

from coordinator.api.conversion import to_proto
from coordinator.api.v1.catalog_pb2 import Catalog
from coordinator.common.config.addresses import check_address, join_address, split_address
from coordinator.common.console.output import echo, multiline
from coordinator.common.console.session import Group, Session, pass_session
from coordinator.common.console.structure import Plain
from coordinator.common.model.errors import CoordinatorError
from coordinator.common.rpc.retry import may_retry
from coordinator.common.tls.certificates import Role, role_dns_name
from coordinator.fleet.tasks.client import TasksClient
from coordinator.fleet.tasks.edge.config_file import ConfigFile, ReloadFailed
from coordinator.fleet.tasks.edge.model import Edge, describe_left_out, select_backends, select_entrances
from coordinator.fleet.tasks.edge.render import RENDERERS

POLL_S = 1.0
NO_GATEWAYS = "no gateway is available; start a worker with --app"


class _ProxyOptions(TypedDict):
    listen: str
    certificate: str | None
    ca_file: str | None
    trusted_proxies: tuple[str, ...]


def _parse_listen(context: click.Context, parameter: click.Parameter, value: str) -> str:
    port = value.removeprefix(":")
    address = value if ":" in port else f"0.0.0.0:{port}"
    if check_address(address, allow_wildcard=True) or "%" in address:  # An IPv6 zone can be any text.
        raise click.BadParameter(f"{value!r} is not an address; use PORT or HOST:PORT")
    return join_address(*split_address(address))


def _parse_networks(context: click.Context, parameter: click.Parameter, values: tuple[str, ...]) -> tuple[str, ...]:
    try:
        return tuple(str(ipaddress.ip_network(value)) for value in values)
    except ValueError as error:
        raise click.BadParameter(f"{error}; use an address, or a network such as 10.0.0.0/24") from None


def _proxy_options(command: Callable[..., None]) -> Callable[..., None]:
    for option in (
        click.option(
            "--trusted-proxy",
            "trusted_proxies",
            metavar="NETWORK",
            multiple=True,
            callback=_parse_networks,
            help="A load balancer or CDN in front of HAProxy, which then limits the address in X-Forwarded-For. "
            "May be repeated.",
        ),
        click.option("--ca-file", metavar="FILE", help="Path of the cluster's CA on the proxy, for gateway_tls."),
        click.option("--certificate", metavar="FILE", help="Serve HTTPS with this PEM certificate chain and key."),
        click.option(
            "--listen",
            metavar="[HOST:]PORT",
            default="80",
            show_default=True,
            callback=_parse_listen,
            help="The proxy's public address.",
        ),
        click.argument("proxy", type=click.Choice(tuple(RENDERERS))),
    ):
        command = option(command)
    return command


@click.group(cls=Group)
def lb() -> None:
    """Configure nginx, HAProxy, Traefik or IIS ARR for the HTTP gateways."""


@lb.command()
@_proxy_options
@pass_session
def render(session: Session, proxy: str, **options: Unpack[_ProxyOptions]) -> None:
    """Print a proxy configuration for the current instances.

    \b
    Examples:
      clusterctl lb render nginx
      clusterctl lb render haproxy --listen 443 --certificate /etc/ssl/site.pem
    """
    edge = _configure(session, proxy, options)
    catalog = _read_catalog(session)
    edge = replace(edge, backends=select_backends(catalog), entrances=select_entrances(catalog))
    text = RENDERERS[proxy](edge)
    left_out = describe_left_out(catalog)
    if left_out:
        echo(f"warning: {left_out}", err=True)
    elif not edge.backends:
        echo(f"warning: {NO_GATEWAYS}", err=True)
    session.show({**_list_targets(edge), "config": text}, lambda: multiline(text.rstrip()))


@lb.command()
@_proxy_options
@click.option("--file", required=True, type=click.Path(dir_okay=False, path_type=Path), help="The file to overwrite.")
@click.option("--reload", metavar="COMMAND", default="", help="Shell command to run after each change.")
@pass_session
def watch(session: Session, proxy: str, file: Path, reload: str, **options: Unpack[_ProxyOptions]) -> None:
    """Update a proxy configuration as instances join, drain or fail.

    Runs until Ctrl-C. A failed reload is retried. While the masters are unavailable, the file is left as it is.

    \b
    Examples:
      clusterctl lb watch nginx --file /etc/nginx/conf.d/agents.conf --reload "nginx -s reload"
      clusterctl lb watch traefik --file agents.yml
    """
    edge, config_file = _configure(session, proxy, options), ConfigFile(file, reload)
    last_warning = ""
    with suppress(KeyboardInterrupt):
        while True:
            try:
                catalog = _read_catalog(session)
                edge = replace(edge, backends=select_backends(catalog), entrances=select_entrances(catalog))
                if config_file.update(RENDERERS[proxy](edge)):
                    _report_update(session, file, edge)
                left_out = describe_left_out(catalog)
                if left_out and left_out != last_warning:
                    echo(f"warning: {left_out}", err=True)
                last_warning = left_out
            except OSError as error:
                raise CoordinatorError(f"cannot write {file}: {error.strerror}; check --file") from None
            except CoordinatorError as error:
                if not isinstance(error, ReloadFailed) and not may_retry(error):
                    raise
                if str(error) != last_warning:
                    echo(f"warning: {error}; retrying", err=True)
                last_warning = str(error)
            time.sleep(POLL_S)


def _configure(session: Session, proxy: str, options: _ProxyOptions) -> Edge:
    if options["trusted_proxies"] and proxy != "haproxy":
        raise click.UsageError(f"{proxy} has no limits for each address; leave out --trusted-proxy")
    certificate = _proxy_path(options["certificate"]) if options["certificate"] else ""
    edge = Edge(listen=options["listen"], certificate=certificate, trusted_proxies=options["trusted_proxies"])
    if (credentials := session.credentials()) is None:
        return edge
    server_name = role_dns_name(credentials.identity.cluster, Role.INSTANCE)
    return replace(edge, ca_file=_proxy_path(options["ca_file"] or credentials.files.ca), server_name=server_name)


def _proxy_path(path: str | Path) -> str:
    absolute = Path(path).absolute().as_posix()
    if re.search(r'["$\\\n]', absolute):
        raise click.UsageError(f"cannot use {absolute!r} in a proxy configuration; avoid quotes, $ and backslashes")
    return absolute


def _read_catalog(session: Session) -> Catalog:
    catalog: Catalog = to_proto(session.client(TasksClient).catalog())
    return catalog


def _report_update(session: Session, file: Path, edge: Edge) -> None:
    names = ", ".join(backend.id for backend in edge.backends) or NO_GATEWAYS
    session.show(_list_targets(edge), lambda: f"updated {file}: {names}")


def _list_targets(edge: Edge) -> dict[str, Plain]:
    return {
        "backends": [asdict(backend) for backend in edge.backends],
        "entrances": [asdict(entrance) for entrance in edge.entrances],
    }

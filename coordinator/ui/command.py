"""clusterctl ui: serve the web dashboard."""

from __future__ import annotations

import asyncio
import signal
import sys
from collections.abc import Sequence
from contextlib import suppress

import click
import psutil

from coordinator.apps.tokens.sign_in import sign_in_link
from coordinator.client import AsyncClusterClient, ClusterClient
from coordinator.common.config.addresses import is_loopback
from coordinator.common.console.output import echo
from coordinator.common.console.session import Session, pass_session
from coordinator.common.model.extras import check_extra


@click.command()
@click.option("--listen", metavar="HOST:PORT", default="127.0.0.1:7100", show_default=True, help="Address to serve on.")
@click.option("--allow-host", multiple=True, metavar="NAME", help="Accept this host name in URLs. May be repeated.")
@click.option("--supervised", is_flag=True, hidden=True, help="Exit with the parent, and use any port if necessary.")
@pass_session
def ui(session: Session, listen: str, allow_host: tuple[str, ...], supervised: bool) -> None:
    """Serve the web dashboard until Ctrl-C.

    It needs an operator's certificate. Users sign in with a token from `clusterctl tokens create`, and get that token's
    role. In a terminal, it also prints a link that signs you in as an operator, once and within 15 minutes.

    \b
    Examples:
      clusterctl ui
      clusterctl ui --allow-host fleet.example.com
    """
    check_extra("server", "the dashboard")
    parent = psutil.Process().parent() if supervised else None
    session.client(ClusterClient).internal.sync_tokens()  # Fail now if this certificate cannot verify tokens.
    signal.signal(signal.SIGTERM, lambda number, frame: signal.raise_signal(signal.SIGINT))
    signal.signal(signal.SIGINT, signal.default_int_handler)
    with suppress(KeyboardInterrupt):
        asyncio.run(_run(session, listen, allow_host, parent))


async def _run(session: Session, listen: str, hosts: Sequence[str], parent: psutil.Process | None) -> None:
    from coordinator.ui.server import serve  # Needs the server extra, unlike `--help` and shell completion.

    cluster = AsyncClusterClient(session.masters()[0], timeout_s=session.timeout_s, credentials=session.credentials())
    async with cluster, serve(cluster, listen, hosts, any_port=parent is not None) as address:
        if not is_loopback(address):
            echo("warning: the dashboard uses plain HTTP; put it behind a proxy that terminates TLS", err=True)
        if sys.stdout.isatty():  # Anything else may be a log.
            echo(f"Dashboard: {sign_in_link(session.client(ClusterClient).tokens, address)}")
        else:
            echo(f"Dashboard: http://{address}/ (sign in with a token from `clusterctl tokens create`)")
        while parent is None or parent.is_running():  # noqa: ASYNC110  # There is no portable event for this.
            await asyncio.sleep(1)

"""Run `clusterctl ui` beside a local cluster."""

from __future__ import annotations

import re
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from coordinator.apps.tokens.sign_in import sign_in_link
from coordinator.common.tls.provision import OPERATOR
from coordinator.local.daemons import Daemon, program
from coordinator.local.errors import LocalError, optional
from coordinator.local.local_cluster import READY_TIMEOUT_S, LocalCluster, wait_until

POLL_S = 0.25


class _Dashboard(Daemon):
    """Listens on `port`, or on a free one if that is taken."""

    def __init__(self, cluster: LocalCluster, port: int) -> None:
        super().__init__("clusterctl", "ui", cluster.config_path, cluster.directory / "logs" / "ui.log")
        identity = ("--certificate-directory", str(cluster.certificates), "--as", OPERATOR)
        command = ("ui", "--listen", f"127.0.0.1:{port}", "--supervised")
        self.arguments = (*identity, *command) if cluster.credentials() else command

    @property
    def command(self) -> list[str]:
        return [str(program("clusterctl")), "--config", str(self.config), *self.arguments]

    def start(self) -> None:
        self.log.unlink(missing_ok=True)  # It has the address of the last start.
        super().start()

    def raise_if_exited(self) -> None:
        if self.exit_status is not None:
            raise LocalError(
                f"the dashboard exited with status {self.exit_status}: {self.last_log_line()} ({self.log})"
            )

    def address(self) -> str:
        """Return its host:port, or "" until it listens. Raises LocalError."""
        self.raise_if_exited()
        found = re.search(r"Dashboard: http://(\S+)/", self.log.read_text(errors="replace"))
        return found[1] if found else ""


@contextmanager
def running_dashboard(cluster: LocalCluster, port: int = 0) -> Iterator[str]:
    """Start the dashboard, wait for it, and yield its host:port. Raises LocalError or WaitTimeout."""
    daemon = _Dashboard(cluster, port)
    try:
        daemon.start()
        yield wait_until(daemon.address, READY_TIMEOUT_S, f"the dashboard is not ready; see {daemon.log}")
    finally:
        daemon.stop()


@contextmanager
def background_dashboard(cluster: LocalCluster, port: int, *, say: Callable[[str], None]) -> Iterator[None]:
    """Run the dashboard during the block, which neither waits for it nor fails with it.

    Another thread calls `say` with a sign-in link whenever the dashboard is ready, and with a warning if it fails.
    """
    daemon = _Dashboard(cluster, port)
    closed = threading.Event()

    def supervise() -> None:
        with optional("run `clusterctl ui` for a dashboard", say=say):
            daemon.start()
            while not daemon.address():
                if closed.wait(POLL_S):
                    return
            link = sign_in_link(cluster.client().tokens, daemon.address())
            say(f"Dashboard: {link} (signs you in once, within 15 minutes)")
            while not closed.wait(POLL_S):
                daemon.raise_if_exited()

    thread = threading.Thread(target=supervise, name="dashboard")
    thread.start()
    try:
        yield
    finally:
        closed.set()
        thread.join()
        daemon.stop()

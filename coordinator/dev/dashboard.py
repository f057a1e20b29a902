"""Run `clusterctl ui` beside a local cluster."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager

from coordinator.common.tls.provision import OPERATOR
from coordinator.dev.daemons import Daemon, program
from coordinator.dev.errors import LocalError
from coordinator.dev.local_cluster import READY_TIMEOUT_S, LocalCluster, wait_until


class _Dashboard(Daemon):
    @property
    def command(self) -> list[str]:
        return [str(program("clusterctl")), "--config", str(self.config), *self.arguments]


@contextmanager
def running_dashboard(cluster: LocalCluster, port: int = 0) -> Iterator[str]:
    """Start the dashboard on `port`, or on a free one if that is taken, and yield its host:port. Raises LocalError."""
    daemon = _Dashboard("clusterctl", "ui", cluster.config_path, cluster.directory / "logs" / "ui.log")
    identity = ("--certificate-directory", str(cluster.certificates), "--as", OPERATOR) if cluster.credentials() else ()
    daemon.arguments = (*identity, "ui", "--listen", f"127.0.0.1:{port}", "--supervised")
    daemon.log.unlink(missing_ok=True)

    def address() -> str:
        if daemon.exit_status is not None:
            raise LocalError(f"the dashboard exited with status {daemon.exit_status}: {daemon.last_log_line()}")
        found = re.search(r"Dashboard: http://(\S+)/", daemon.log.read_text(errors="replace"))
        return found[1] if found else ""

    try:
        daemon.start()
        yield wait_until(address, READY_TIMEOUT_S, f"the dashboard is not ready; see {daemon.log}")
    finally:
        daemon.stop()

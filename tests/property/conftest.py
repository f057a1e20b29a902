"""These tests start no process and no server."""

from tests.support.isolation import no_processes_or_servers  # noqa: F401

"""The gateway's process. Its arguments are inherited descriptors: the channel, the link socket, and the port's."""

import signal
import sys

from coordinator.common.runtime.heap import without_garbage_collection
from worker_agent.base.process.restrictions import kernel


def main() -> None:
    """Serve until the worker closes the channel."""
    # A service manager may signal every process of the worker. Only the worker knows when requests have drained.
    for name in ("SIGHUP", "SIGINT", "SIGTERM"):
        signal.signal(getattr(signal, name), signal.SIG_IGN)
    kernel.die_with_parent()  # A process that hangs would not notice, and would keep the port.
    with without_garbage_collection():
        import jwt  # noqa: F401  # The first user token must not wait for it.

        from worker_agent.tasks.gateway.process.child import run

    channel, links, *listeners = map(int, sys.argv[1:])
    run(channel_descriptor=channel, links_descriptor=links, listener_descriptors=listeners)


if __name__ == "__main__":
    main()

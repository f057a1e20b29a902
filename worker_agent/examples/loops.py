"""The example job behind the fifteen loops in cluster.toml. Replace it with your own work."""

from __future__ import annotations

import sys

from worker_agent.cron.run_python import LaunchContext


def run(context: LaunchContext) -> None:
    """Print one line that identifies the launch."""
    sys.stdout.write(
        f"{context.job} of {context.scheduled_at} on {context.worker}, attempt {context.attempt} ({context.token})\n"
    )

"""Deliver the replicated outboxes, at least once and in order within each group.

A notification leaves the outbox only after its channel accepted it. Each channel has its own task, and each attempt its
own process: Apprise blocks, importing it would hold the GIL on the Raft loop, and a hung thread cannot be stopped.
"""

from __future__ import annotations

import asyncio
import json
import logging
import sys
from contextlib import suppress
from subprocess import DEVNULL, PIPE

from coordinator.api.v1.alert_types_pb2 import AlertGroup, Notification, RecordDelivery
from coordinator.api.v1.cluster_pb2 import CONSISTENCY_STALE
from coordinator.api.v1.command_pb2 import Command
from coordinator.common.model.errors import CoordinatorError
from coordinator.common.runtime.backoff import backoff_s
from coordinator.common.runtime.processes import run_process
from coordinator.core.serving import Master, wait_out_hold
from coordinator.fleet.monitoring.alerts.machine import GROUPS

SENDER_MODULE = "coordinator.fleet.monitoring.alerts.send_process"
SEND_TIMEOUT_S = 30.0
POLL_S = 0.25
RETRY_S_FIRST = 2.0
RETRY_S_MAX = 60.0

_log = logging.getLogger(__name__)


async def send(url: str, cluster: str, notification: Notification, timeout_s: float = SEND_TIMEOUT_S) -> str:
    """Send one notification. Return an error without secrets, or an empty string."""
    request = {
        "url": url,
        "severity": notification.severity,
        "title": f"[{cluster}] {notification.title}",
        "body": notification.body,
        "key": f"{cluster}/{notification.rule}",
        "timeout_s": timeout_s,
    }
    command = [sys.executable, "-P", "-m", SENDER_MODULE]
    try:
        async with asyncio.timeout(timeout_s):
            sender = await run_process(command, input_data=json.dumps(request).encode(), stdout=PIPE, stderr=DEVNULL)
    except TimeoutError:
        return f"timed out after {timeout_s:g} s"
    except OSError as error:
        return f"cannot start the sender process: {error.strerror}"
    if sender.returncode:
        return f"the sender process exited with status {sender.returncode}"
    return sender.stdout.decode(errors="replace")


async def deliver_notifications(master: Master) -> None:
    """Serve every channel until cancelled."""
    await wait_out_hold(master)
    async with asyncio.TaskGroup() as tasks:
        for channel in master.config.alerts.urls:
            tasks.create_task(_serve_channel(master, channel))


async def _serve_channel(master: Master, channel: str) -> None:
    # Each message has its own backoff, so one that the server rejects does not block other rules.
    retries: dict[tuple[str, int], tuple[int, float]] = {}
    while True:
        state = await master.read(CONSISTENCY_STALE, None)
        waiting = {
            (group.rule, group.outbox[-1].index): group
            for group in GROUPS.of(state).values()
            if group.channel == channel and group.outbox
        }
        retries = {key: retries.get(key, (0, 0.0)) for key in waiting}
        due = [(failures, key) for key, (failures, at_s) in retries.items() if at_s <= master.clock.monotonic()]
        if not due:
            await asyncio.sleep(POLL_S)
            continue
        failures, key = min(due)
        if not await _deliver(master, waiting[key]):
            retries[key] = failures + 1, master.clock.monotonic() + backoff_s(failures + 1, RETRY_S_FIRST, RETRY_S_MAX)


async def _deliver(master: Master, group: AlertGroup) -> bool:
    """Send a group's oldest notification. Return whether it left the outbox."""
    notification = group.outbox[0]
    error = await send(master.config.alerts.urls[group.channel], master.config.name, notification)
    if error and error == group.error:
        return False
    if error:
        _log.warning("cannot send alert %s to channel %s: %s; retrying", group.rule, group.channel, error)
    outcome = RecordDelivery(channel=group.channel, rule=group.rule, index=notification.index, error=error)
    with suppress(CoordinatorError):
        await master.submit(Command(record_delivery=outcome), "", None)
        return not error
    return False

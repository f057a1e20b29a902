"""Apprise delivers to local SMTP and HTTP servers."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from coordinator.api.v1.alert_types_pb2 import Notification
from coordinator.fleet.monitoring.alerts.delivery import send
from coordinator.fleet.monitoring.alerts.messages import resolved_message
from tests.support.servers.notifications import SECRET, Webhook, mail_server

FIRING = Notification(rule="hot", severity="critical", title="CRITICAL: hot", body="node/w1: cpu_percent=99")
SLACK = f"slack://T123/B456/{SECRET}"


@pytest.fixture
def webhook(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Webhook]:
    with Webhook(tmp_path) as server:
        monkeypatch.setenv("https_proxy", f"http://127.0.0.1:{server.server_port}")
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        yield server


async def test_email() -> None:
    """The title becomes the subject."""
    with mail_server() as (url, received):
        assert await send(url, "prod", FIRING) == ""
    (mail,) = received
    assert (mail["Subject"], mail["To"]) == ("[prod] CRITICAL: hot", "ops@example.com")
    assert any("cpu_percent=99" in str(part.get_payload(decode=True)) for part in mail.walk())


@pytest.mark.full
async def test_slack(webhook: Webhook) -> None:
    """The message is posted to Slack's incoming webhook."""
    assert await send(SLACK + "?verify=no", "prod", FIRING) == ""
    (post,) = webhook.received
    assert post["url"] == f"hooks.slack.com/services/T123/B456/{SECRET}"
    assert (post["attachments"][0]["title"], post["attachments"][0]["text"]) == ("[prod] CRITICAL: hot", FIRING.body)


@pytest.mark.full
async def test_pagerduty(webhook: Webhook) -> None:
    """A long message fits PagerDuty's limit, and the resolved message closes the same incident."""
    long = Notification(rule="hot", severity="critical", title="CRITICAL: hot", body="x" * 2_000)
    for message in (long, resolved_message("pagerduty", "hot", {"cluster": ""}).notification):
        assert await send(f"pagerduty://routing@{SECRET}?verify=no", "prod", message) == ""
    trigger, resolve = webhook.received
    assert (trigger["url"], trigger["routing_key"]) == ("events.pagerduty.com/v2/enqueue", "routing")
    assert (trigger["event_action"], resolve["event_action"]) == ("trigger", "resolve")
    assert trigger["dedup_key"] == resolve["dedup_key"] == "prod/hot"
    assert trigger["payload"]["severity"] == "critical"
    assert len(trigger["payload"]["summary"]) <= 1_024


@pytest.mark.full
@pytest.mark.parametrize(
    ("url", "expected"),
    [
        (f"slak://{SECRET}", "does not accept the URL"),
        (SLACK, "certificate is not trusted"),
        (SLACK + "?verify=no", "status 403"),
        (f"mailto://ann:{SECRET}@127.0.0.1:1?from=a@example.com", "refused the connection"),
    ],
)
async def test_errors_have_no_secret(
    webhook: Webhook, capfd: pytest.CaptureFixture[str], url: str, expected: str
) -> None:
    """A failure names its cause and prints no part of the URL."""
    webhook.status = 403
    error = await send(url, "prod", FIRING)
    assert expected in error
    assert SECRET not in f"{error} {capfd.readouterr()}"


@pytest.mark.full
async def test_a_slow_webhook_is_a_success(webhook: Webhook) -> None:
    """Apprise alone would give up after 4 s, and the retry would be a duplicate."""
    webhook.delay_s = 4.5
    assert await send(webhook.url, "prod", FIRING) == ""


@pytest.mark.full
async def test_a_hung_sender_is_killed() -> None:
    """A timeout or the end of a leader's term ends the attempt and closes its connection."""
    loop = asyncio.get_running_loop()
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.setblocking(False)
        url = f"json://127.0.0.1:{server.getsockname()[1]}?rto=3600"
        sending = asyncio.create_task(send(url, "prod", FIRING, timeout_s=3_600))
        with (await loop.sock_accept(server))[0] as connection:
            sending.cancel()
            await asyncio.wait([sending])
            while await loop.sock_recv(connection, 4_096):
                pass
        assert await send(url, "prod", FIRING, timeout_s=0.1) == "timed out after 0.1 s"

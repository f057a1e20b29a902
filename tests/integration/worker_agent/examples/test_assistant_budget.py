"""A user of the example assistant who has only SMS, on a real cluster with a real budget."""

import re
from pathlib import Path
from uuid import uuid4

import pytest
import requests

from coordinator.client import ClusterClient
from coordinator.common.model.errors import TaskFailed
from tests.support.app_cluster import app_cluster
from tests.support.gateway import gateway_address
from tests.support.providers import openai_environment
from tests.support.servers.messaging import ACCOUNT_SID, NUMBER, TwilioApi
from tests.support.waiting import WAIT_S, wait_until
from tests.support.webhooks import PUBLIC_URL, TWILIO_TOKEN, twilio_request
from worker_agent.examples.assistant import spending
from worker_agent.testing import StandInModel, ToolCall

pytestmark = pytest.mark.full
PHONE = "+15551000"


def test_a_user_whose_budget_is_spent_is_told_how_to_stop_reminders(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with StandInModel() as model, TwilioApi() as twilio:
        variables = openai_environment(model) | {
            "PUBLIC_URL": PUBLIC_URL,
            "TWILIO_NUMBER": NUMBER,
            "TWILIO_ACCOUNT_SID": ACCOUNT_SID,
            "TWILIO_AUTH_TOKEN": TWILIO_TOKEN,
            "TWILIO_API_URL": twilio.url,
        }
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        with app_cluster(tmp_path, "worker_agent.examples.assistant:app") as cluster:
            client = cluster.client()

            def ask(text: str) -> str:
                path, body, headers = twilio_request("/channels/sms", Body=text, From=PHONE, MessageSid=uuid4().hex)
                url = f"http://{gateway_address(cluster, 'w1')}{path}"
                requests.post(url, body, headers=headers, timeout=WAIT_S).raise_for_status()
                return twilio.next(PHONE, 3 * WAIT_S).text

            def fire_reminder() -> None:
                (key,) = [each.name for each in client.schedules.list(user="ann") if each.task == "send_reminder"]
                client.tasks.submit("send_reminder", {"name": key}, user="ann").result(WAIT_S)

            ask(client.tasks.submit("channels.sms.link", user="ann").result(WAIT_S)["code"])
            remind = ToolCall("remind", {"text": "Tea\U000e0031", "cron": "0 0 29 2 *"})
            model.script += [ToolCall("set_clock", {"timezone": "UTC"}), remind, "Set."]
            question = ask("Hello")
            assert "Tea[U+E0031]" in question
            assert ask(re.findall(r"YES \d+", question)[0]) == "Set."

            client.quotas.set("user", "ann", limits={"usd_per_day": 0.04})
            wait_until(lambda: is_refused(client), "the budget applies")
            fire_reminder()
            assert re.search(r"renews on \d.*send /pause", twilio.next(PHONE).text)
            assert ask("/pause") == spending.PAUSED
            fire_reminder()
            events = client.threads.read("sms", user="ann").events
            assert sum(each.text.startswith("Reminder: Tea") for each in events) == 1


def is_refused(client: ClusterClient) -> bool:
    """Call the model outside a thread, so that reminders still go to the phone."""
    try:
        client.tasks.submit("chat", {"message": "Hello"}, user="ann").result(WAIT_S)
    except TaskFailed:
        return True
    return False

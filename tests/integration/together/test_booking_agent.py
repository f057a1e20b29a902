"""The agent of the guide to payments is safe on three machines and an autoscaled instance, and when one is lost."""

from __future__ import annotations

import signal
from collections.abc import Sequence
from pathlib import Path

import pytest

from coordinator.api.records import ThreadEvent
from coordinator.client import File, TaskHandle
from tests.integration.coordinator.apps.deployments.fleet import Deploying, Fleet
from tests.integration.together.instances import run_on_every_instance, start
from tests.integration.together.network import expose
from tests.support.cluster import unique_name
from tests.support.faults.hosts import run_on_hosts
from tests.support.samples import read_samples
from tests.support.waiting import WAIT_S, wait_until
from tools.docs.site.pages import DOCS
from worker_agent.testing import ModelRequest, StandInModel, ToolCall

pytestmark = [pytest.mark.campaign, pytest.mark.timeout(15 * WAIT_S)]

THREAD = "seats"
ADDITION = """
def pay(hold: str, price: int) -> None:
    with open({ledger!r}, "a") as ledger:
        print(hold, price, file=ledger)
    raise OSError("the receipt could not be mailed")

@app.task(serial="thread")
async def read(ctx: Context, message: str) -> str:
    return (await ctx.llm.reply()).text
"""


def test_the_promises_hold_wherever_a_turn_runs(tmp_path: Path) -> None:
    """The guard, the approval, Stop and attachments work on machines that never had the app's files."""
    run_on_hosts(run_scenarios, tmp_path)


def run_scenarios(directory: Path) -> None:
    fleet = Fleet(directory)
    versions = [each.code for each in read_samples(DOCS / "agents/waiting.md") if each.file == "my_agent.py"]
    ledger = fleet.root / "ledger"
    ledger.touch()
    with StandInModel(default=answer) as model:
        start(fleet, source=versions[-1] + ADDITION.format(ledger=str(ledger)), model_url=f"{expose(model.url)}/v1")
        for scenario in (guard_hides_and_masks, one_yes_pays_once, typed_stop_pays_nothing, old_encoding_is_read):
            run_on_every_instance(fleet, scenario, new_user=Customer)
        approval_outlasts_release_and_machine(fleet)


def answer(request: ModelRequest) -> str | ToolCall:
    """Book when asked to. Otherwise repeat the prompt, so that the reply shows what the model has read."""
    if request.parts[-1].text == "Book 12A":
        return ToolCall("book", {"seat": "12A"})
    return "\n".join(part.text for part in request.parts)


class Customer:
    """A new user with one thread."""

    def __init__(self, fleet: Fleet) -> None:
        self.user = unique_name("ann")
        self._threads = fleet.client.threads
        self._ledger = fleet.root / "ledger"

    def write(self, text: str, *, task: str = "assistant", files: Sequence[File] = ()) -> TaskHandle:
        return self._threads.post(task, text, user=self.user, thread=THREAD, attachments=files)

    def await_question(self) -> ThreadEvent:
        def questions() -> list[ThreadEvent]:
            return [each for each in self._threads.read(THREAD, user=self.user).events if each.type == "approval"]

        (question,) = wait_until(questions, f"{self.user} is asked")
        assert question.text == "Pay $40 for 12A?", question
        return question

    def approve(self, question: ThreadEvent) -> None:
        self._threads.answer(THREAD, question.id, True, user=self.user)

    def payments(self, question: ThreadEvent) -> list[int]:
        hold = question.signal.removeprefix("book-")
        entries = map(str.split, self._ledger.read_text().splitlines())
        return [int(price) for paid_hold, price in entries if paid_hold == hold]


def guard_hides_and_masks(customer: Customer) -> TaskHandle:
    assert customer.write("You idiot").result(WAIT_S) == "I cannot help with that."
    masked_turn = customer.write("Use 4242 4242 4242 4242")
    prompt = customer.write("Well?").result(WAIT_S)
    assert "Use [card]" in prompt, prompt
    assert "4242" not in prompt, prompt
    assert "idiot" not in prompt, prompt
    return masked_turn


def one_yes_pays_once(customer: Customer) -> TaskHandle:
    """A typed yes neither pays nor withdraws the question. The payment raises after the money is gone."""
    turn = customer.write("Book 12A")
    question = customer.await_question()
    customer.write("yes").result(WAIT_S)
    assert customer.payments(question) == []
    customer.approve(question)
    assert "may have gone through" in turn.result(WAIT_S)
    assert customer.payments(question) == [40]
    return turn


def typed_stop_pays_nothing(customer: Customer) -> TaskHandle:
    turn = customer.write("Book 12A")
    question = customer.await_question()
    customer.write("stop").result(WAIT_S)
    wait_until(lambda: turn.get().state == "cancelled", "the turn is cancelled")
    prompt = customer.write("Well?").result(WAIT_S)
    assert "stop" not in prompt.splitlines(), prompt
    assert customer.payments(question) == []
    return turn


def old_encoding_is_read(customer: Customer) -> TaskHandle:
    table = "name;city;price\nMüller;Köln;12 €\nRené;Besançon;40 €\n"
    turn = customer.write("Read it", task="read", files=[File(table.encode("cp1252"), "text/csv", "guests.csv")])
    prompt = turn.result(WAIT_S)
    assert table.strip() in prompt, prompt
    return turn


def approval_outlasts_release_and_machine(fleet: Fleet) -> None:
    """A yes pays the price that was shown, although the price has changed and the user's primary is gone."""
    lost_host = fleet.hosts[1]
    customer = Customer(fleet)
    while fleet.client.shards.locate([customer.user]).locations[0].primary != lost_host.worker_id:
        customer = Customer(fleet)
    guard_hides_and_masks(customer)
    turn = customer.write("Book 12A")
    question = customer.await_question()

    source = fleet.first.current / "my_agent.py"
    source.write_text(source.read_text().replace("return 40", "return 900"))
    Deploying(fleet.first).finish(timeout_s=4 * WAIT_S)
    lost_host.signal_all(signal.SIGKILL)
    lost_host.kill()

    customer.approve(question)
    prompt = turn.result(WAIT_S)
    assert customer.payments(question) == [40]
    assert "4242" not in prompt, prompt
    assert "idiot" not in prompt, prompt

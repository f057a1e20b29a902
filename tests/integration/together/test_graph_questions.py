"""A LangGraph graph's questions work on three machines and an autoscaled instance, and when a machine is lost."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest

from coordinator.api.records import ThreadEvent
from coordinator.client import TaskHandle
from coordinator.common.model.errors import TaskFailed
from tests.integration.coordinator.apps.deployments.fleet import Deploying, Fleet
from tests.integration.together.instances import run_on_every_instance, start
from tests.integration.together.network import expose
from tests.support.cluster import unique_name
from tests.support.faults.hosts import run_on_hosts
from tests.support.waiting import WAIT_S, wait_until
from worker_agent.integrations.common.approvals import DENIED
from worker_agent.testing import ModelRequest, StandInModel, ToolCall

pytestmark = [pytest.mark.campaign, pytest.mark.timeout(15 * WAIT_S)]

THREAD = "shop"
NO = "no, wrong address"
APP = '''
from pathlib import Path

from langchain.agents import create_agent
from langchain_core.tools import tool
from langchain_openai import ChatOpenAI
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import interrupt

from worker_agent import App, current_context
from worker_agent.integrations.langgraph import durable

app = App()

def account(name):
    return Path(ACCOUNTS, current_context().user, name)

def pay():
    with account("payments").open("a") as payments:
        print(account("amount").read_text(), file=payments)
    return "Paid."

class Order(MessagesState):
    number: int
    is_approved: bool

def ask_number(state):
    return {"number": interrupt("Order number?", response_schema=int)}

def ask_approval(state):
    return {"is_approved": interrupt(f"Refund order {state['number']}?", response_schema=bool)}

def act(state):
    return {"messages": [("ai", pay() if state["is_approved"] else "Kept.")]}

form = StateGraph(Order).add_sequence([ask_number, ask_approval, act]).add_edge(START, "ask_number").compile()

@tool
def refund() -> str:
    """Refund the order."""
    if int(account("amount").read_text()) > 100:
        interrupt("Refund it?", response_schema=bool)
    return pay()

agent = create_agent(ChatOpenAI(model="gpt-4.1"), [refund])
GRAPHS = {"form": durable(form), "agent": durable(agent), "staff": durable(agent, senders=None)}

@app.task(serial="thread")
async def chat(message: str, graph: str) -> str:
    return (await GRAPHS[graph].ainvoke({"messages": [("user", message)]}))["messages"][-1].text
'''


def test_the_questions_work_wherever_a_turn_runs(tmp_path: Path) -> None:
    """A question and its answer are separate tasks, which may run on different machines."""
    run_on_hosts(run_scenarios, tmp_path)


def run_scenarios(directory: Path) -> None:
    fleet = Fleet(directory)
    with StandInModel(default=answer) as model:
        start(fleet, source=APP.replace("ACCOUNTS", repr(str(fleet.root))), model_url=f"{expose(model.url)}/v1")
        for scenario in (typed_number_is_taken, text_is_no_yes, no_outlasts_a_lower_amount, staff_are_asked_apart):
            run_on_every_instance(fleet, scenario, new_user=Customer)
        question_outlasts_release_and_machine(fleet)


def answer(request: ModelRequest) -> str | ToolCall:
    """Refund when asked to. Otherwise repeat the last thing that the model has read."""
    last = request.parts[-1].text
    return ToolCall("refund", {}) if last == "Refund it" else last


class Customer:
    """A new user with one thread, who could get a refund of 150."""

    def __init__(self, fleet: Fleet) -> None:
        self.user = unique_name("ann")
        self.client = fleet.client
        account = fleet.root / self.user
        account.mkdir()
        self.amount = account / "amount"
        self.amount.write_text("150")
        self._payments = account / "payments"
        self._payments.touch()

    def write(self, text: str, *, graph: str = "form") -> TaskHandle:
        return self.client.threads.post("chat", text, user=self.user, thread=THREAD, arguments={"graph": graph})

    def await_question(self, turn: TaskHandle) -> ThreadEvent:
        def questions() -> list[ThreadEvent]:
            events = self.client.threads.read(THREAD, user=self.user).events
            return [each for each in events if each.type == "approval" and each.turn == turn.id]

        (question,) = wait_until(questions, f"{self.user} is asked")
        return question

    def decide(self, turn: TaskHandle, value: object) -> str:
        self.client.threads.answer(THREAD, self.await_question(turn).id, value, user=self.user)
        return str(turn.result(WAIT_S))

    def payments(self) -> list[str]:
        return self._payments.read_text().split()

    def give_number(self) -> TaskHandle:
        """Start the form, and return the turn that asks for the approval."""
        assert self.write("It broke").result(WAIT_S) == "Order number?"
        turn = self.write("7")
        assert self.await_question(turn).text == "Refund order 7?"
        return turn


def typed_number_is_taken(customer: Customer) -> TaskHandle:
    turn = customer.give_number()
    assert customer.decide(turn, True) == "Paid."
    assert customer.payments() == ["150"]
    return turn


def text_is_no_yes(customer: Customer) -> TaskHandle:
    """Deny keeps the money, and a message starts the form anew."""
    assert customer.decide(customer.give_number(), False) == "Kept."
    customer.give_number()
    turn = customer.write(NO)
    assert turn.result(WAIT_S) == "Order number?"
    assert customer.payments() == []
    return turn


def no_outlasts_a_lower_amount(customer: Customer) -> TaskHandle:
    """For 90 the tool would not ask, whether the no was a button or a message."""
    turn = customer.write("Refund it", graph="agent")
    customer.await_question(turn)
    customer.amount.write_text("90")
    assert customer.decide(turn, False) == DENIED

    customer.amount.write_text("150")
    customer.await_question(customer.write("Refund it", graph="agent"))
    customer.amount.write_text("90")
    assert customer.write(NO, graph="agent").result(WAIT_S) == NO
    assert customer.payments() == []
    return turn


def staff_are_asked_apart(customer: Customer) -> TaskHandle:
    """A thread refuses that graph. In a task of its own, it outlasts the user's next message."""
    with pytest.raises(TaskFailed, match="cannot run in a thread"):
        customer.write("Refund it", graph="staff").result(WAIT_S)
    task = customer.client.tasks.submit("chat", {"message": "Refund it", "graph": "staff"}, user=customer.user)
    (name,) = wait_until(lambda: task.get().wait.signals, "staff are asked")
    assert customer.write("any news?", graph="agent").result(WAIT_S) == "any news?"
    task.signal(name, False)
    assert task.result(WAIT_S) == "This tool call was not approved."
    assert customer.payments() == []
    return task


def question_outlasts_release_and_machine(fleet: Fleet) -> None:
    """The typed number reaches the new code, although the user's primary is gone."""
    lost_host = fleet.hosts[1]
    customer = Customer(fleet)
    while fleet.client.shards.locate([customer.user]).locations[0].primary != lost_host.worker_id:
        customer = Customer(fleet)
    assert customer.write("It broke").result(WAIT_S) == "Order number?"

    source = fleet.first.current / "my_agent.py"
    source.write_text(source.read_text().replace("Refund order", "Pay back order"))
    Deploying(fleet.first).finish(timeout_s=4 * WAIT_S)
    lost_host.signal_all(signal.SIGKILL)
    lost_host.kill()

    turn = customer.write("7")
    assert customer.await_question(turn).text == "Pay back order 7?"
    assert customer.decide(turn, True) == "Paid."
    assert customer.payments() == ["150"]

"""`clusterctl deploy --dry-run` forecasts what new code would do to the tasks that wait in a real cluster."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from coordinator.apps.deployments.cli.command import EXIT_WOULD_REFUSE
from coordinator.client import TaskHandle
from coordinator.local.local_cluster import LocalCluster
from tests.support.access import clusterctl
from tests.support.app_cluster import app_cluster, wait_for_instances
from tests.support.providers import openai_environment
from tests.support.waiting import WAIT_S, wait_until
from worker_agent.testing import StandInModel

pytestmark = pytest.mark.full

CARD = "4111-1111"
APP = """
import asyncio, socket
from pathlib import Path
from worker_agent import App, BlockingContext, Context

app = App()
RATES = {"EUR": 1}

def charge(card: str, amount: int) -> str:
    return f"charged {card}"

@app.task
async def order(ctx: Context, card: str) -> None:
    print(card)
    await ctx.step("charge", charge, card, 5 * RATES["EUR"])
    await ctx.wait_for("approval")

@app.task
def plain(ctx: BlockingContext) -> None:
    ctx.step("charge", charge, "plain", 1)
    ctx.sleep(9_999)

@app.task(serial="thread")
async def chat(ctx: Context, messages: list[dict]) -> str:
    reply = await ctx.llm.chat(messages, stream=True)
    if messages[-1]["content"] == "book":
        await ctx.take_pending()
        await ctx.wait_for("booking", senders="user", prompt="Book it?")
    return reply.text

@app.task
async def parent(ctx: Context) -> None:
    await ctx.submit("child", {"name": "later"}, delay_s=9_999)
    await asyncio.gather(*(ctx.call("child", {"name": name}) for name in {"a", "b", "c"}))

@app.task
async def child(ctx: Context, name: str) -> None:
    await ctx.step("order", charge, " ".join({"one", "two", "three", "four", "five", "six"}), 1)
    await ctx.wait_for("go")

@app.task
async def files(ctx: Context) -> None:
    await ctx.state.append("log", "entry")
    await ctx.state.put("count", await ctx.state.get("count", 0) + 1)
    await ctx.blobs.put("photo", b"x" * 300_000)
    async with ctx.workspace_path() as path:
        await ctx.step("write", lambda note: note.write_text("hello"), path / "note")
        text = (path / "note").read_text()
    await ctx.sleep(0.01)
    size = len(await ctx.blobs.get("photo"))
    large = await ctx.step("large", lambda text: text * 100_000, text)
    await ctx.step("sum", charge, large, size + len(await ctx.state.tail("log", 5)))
    await ctx.schedule("remind", "plain", every_s=9_999)
    await ctx.wait_for("go")

@app.task(timeout_s=9_999)
async def busy(ctx: Context) -> None:
    await ctx.step("begin", charge, "busy", 1)
    await (await ctx.quota.reserve(10)).settle(10)
    await ctx.step("hold", asyncio.sleep, 9_999)
"""
STARTED = 9
"""One task for each handler, and three children."""
CHARGE = '    await ctx.step("charge", charge, card'


@dataclass
class Site:
    """A cluster with one task of each kind under way."""

    cluster: LocalCluster
    model: StandInModel
    order: TaskHandle[Any]


Rehearse = Callable[..., dict[str, Any]]


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    directory = tmp_path_factory.mktemp("rehearsal")
    (directory / "shop.py").write_text(APP)
    with StandInModel(default="Hello.") as model, pytest.MonkeyPatch.context() as patch:
        for name, value in openai_environment(model).items():
            patch.setenv(name, value)
        with app_cluster(directory, "shop:app", workers=1, stop_grace_s=0.1) as cluster:
            client = cluster.client()
            client.threads.post("chat", "hi", user="ann", thread="trip").result(WAIT_S)
            client.threads.post("chat", "book", user="ann", thread="trip")
            order = client.tasks.submit("order", {"card": CARD}, user="ann")
            for name in ("plain", "parent", "files"):
                client.tasks.submit(name, user="bob")
            busy = client.tasks.submit("busy")

            def waiting_count() -> int:
                waits = [task.wait for task in client.tasks.list().tasks]
                return sum(bool(wait.signals or wait.children) for wait in waits)

            wait_until(lambda: waiting_count() == STARTED - 2 and list(busy.steps()), "the tasks wait")
            yield Site(cluster, model, order)


@pytest.fixture
def rehearse(site: Site, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Rehearse:
    """Return a function that rehearses some source from another directory, and without a model's key, as CI would."""
    monkeypatch.chdir(tmp_path)
    for name in openai_environment(site.model):
        monkeypatch.delenv(name)

    def run(source: str, options: str = "", status: int = 0) -> dict[str, Any]:
        (tmp_path / "new_shop.py").write_text(source)
        output = clusterctl(site.cluster, f"deploy --dry-run new_shop:app -o json {options}", status)
        assert CARD not in output
        report: dict[str, Any] = json.loads(output)
        return report

    return run


def test_compatible_code_continues_every_task_without_effects(site: Site, rehearse: Rehearse) -> None:
    """A step's body or a system prompt may change. A read may be added, and so may a step behind `ctx.patched`."""
    new = APP.replace('return f"charged {card}"', "raise SystemExit")
    added = '    await ctx.state.get("new")\n    if await ctx.patched("tax"):\n        await ctx.step("tax", int)\n'
    new = new.replace(CHARGE, added + CHARGE)
    new = new.replace("chat(messages,", "chat([{'role': 'system', 'content': 'Be brief.'}, *messages],")
    requests_before = len(site.model.requests)
    report = rehearse(new)
    assert (report["tried"], report["would_continue"]) == (STARTED, STARTED), report
    assert len(site.model.requests) == requests_before
    assert [step.name for step in site.order.steps()] == ["charge"]


def test_the_directory_is_rehearsed_and_not_an_installed_copy(
    rehearse: Rehearse, tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A CI job may still have the old code on its import path."""
    installed = tmp_path_factory.mktemp("installed")
    (installed / "new_shop.py").write_text(APP)
    monkeypatch.setenv("PYTHONPATH", str(installed))
    assert rehearse(APP.replace("5 * RATES", "6 * RATES"), status=EXIT_WOULD_REFUSE)["would_pause"]


def test_a_changed_argument_refuses_and_is_explained(site: Site, rehearse: Rehearse) -> None:
    """A task that is running would finish on the old code, so its difference is only a warning."""
    new = APP.replace("5 * RATES", "6 * RATES").replace('"begin"', '"start"')
    report = rehearse(new, status=EXIT_WOULD_REFUSE)
    (pause,) = report["would_pause"]
    assert (pause["name"], pause["example"], pause["difference"]["inputs"]) == ("order", site.order.id, ["amount"])
    assert pause["difference"]["location"] == "new_shop.py:15"
    assert [each["name"] for each in report["may_pause"]] == ["busy"]
    assert report["would_continue"] == STARTED - 2


def test_an_effect_outside_a_step_is_refused_and_spoils_no_other_replay(rehearse: Rehearse, tmp_path: Path) -> None:
    """The handler catches the refusal and takes another path, which must not count as a difference."""
    effect = "    try:\n        Path(card).touch()\n    except BaseException:\n        return\n"
    report = rehearse(APP.replace(CHARGE, effect + CHARGE).replace("def plain(", "def renamed("))
    reasons = {each["name"]: each["reason"] for each in report["not_checked"]}
    assert reasons["order"].endswith("outside a step, at new_shop.py:16")
    assert reasons["plain"].endswith("from another app")
    assert not (tmp_path / CARD).exists()
    assert report["would_continue"] == STARTED - 2


def connecting_hook(site: Site) -> str:
    """Return the source of a hook that keeps a connection open, and loads a value that a step needs."""
    port = site.model.url.rpartition(":")[2]
    return f"""
RATES.clear()

@app.on_startup
def open_database() -> None:
    global database
    database = socket.create_connection(("127.0.0.1", {port}))
    RATES["EUR"] = 1
"""


def test_a_hook_that_connects_causes_no_refusal(site: Site, rehearse: Rehearse) -> None:
    """Nor does a query outside a step, which fails only because the rehearsal has cut the connection."""
    querying = APP.replace("print(card)", "database.sendall(b'SELECT 1')")
    assert rehearse(APP + connecting_hook(site))["would_continue"] == STARTED
    (doubtful,) = rehearse(querying + connecting_hook(site))["may_pause"]
    assert "uses a connection outside a step" in doubtful["reason"]


def test_a_hook_that_connects_hides_no_difference(site: Site, rehearse: Rehearse) -> None:
    """Neither a changed argument, nor a mistake in a handler."""
    new = APP.replace("5 * RATES", "6 * RATES").replace('"plain", 1', '"plain", misspelled')
    report = rehearse(new + connecting_hook(site), status=EXIT_WOULD_REFUSE)
    assert {each["name"] for each in report["would_pause"]} == {"order", "plain"}


def test_a_hook_that_fails_is_an_error_unless_it_is_skipped(site: Site, rehearse: Rehearse) -> None:
    assert rehearse(APP + "app.on_startup(lambda: 1 / 0)", "--skip-hooks")["would_continue"] == STARTED
    assert "a startup hook failed" in clusterctl(site.cluster, "deploy --dry-run new_shop:app", 1)


def test_a_renamed_task_of_this_app_refuses(site: Site, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "shop.py").write_text(APP.replace("def order(", "def purchase("))
    said = clusterctl(site.cluster, "deploy --dry-run shop:app", EXIT_WOULD_REFUSE)
    assert f"would lose their handler: 1 of task order, such as {site.order.id}" in said


def test_an_app_that_cannot_be_imported_is_an_error(
    site: Site, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "broken.py").write_text("import missing_library\n")
    assert "broken.py:1: ModuleNotFoundError" in clusterctl(site.cluster, "deploy --dry-run broken:app", 1)


GRAPH_APP = """
from typing import TypedDict
from langgraph.graph import START, StateGraph
from langgraph.types import interrupt
from worker_agent import App, Context
from worker_agent.integrations.langgraph import durable

class State(TypedDict):
    answer: str

builder = StateGraph(State).add_edge(START, "review")
builder.add_sequence([(name, lambda state: {"answer": interrupt("Go on?")}) for name in ("review", "pay")])
graph = durable(builder.compile())
app = App()

@app.task
async def refund() -> None:
    await graph.ainvoke({"answer": ""})

@app.task
async def confirm(ctx: Context) -> bool:
    return await ctx.wait_for("ok", senders="user", prompt="Go on?")
"""


def test_a_renamed_node_refuses_only_while_its_interrupt_is_open(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One task waits in the node. The other has left it, and waits in the next one."""
    (tmp_path / "refunds.py").write_text(GRAPH_APP)
    (tmp_path / "renamed.py").write_text(GRAPH_APP.replace('"review"', '"check"'))
    with app_cluster(tmp_path, "refunds:app", workers=1, stop_grace_s=0.1) as cluster:
        inside, past = (cluster.client().tasks.submit("refund", user=user) for user in ("ann", "bob"))
        wait_until(lambda: inside.get().wait.signals and past.get().wait.signals, "both ask")
        (first,) = past.get().wait.signals
        past.signal(first, "yes")
        wait_until(lambda: set(past.get().wait.signals) - {first}, "it asks again")
        monkeypatch.chdir(tmp_path)
        report = json.loads(clusterctl(cluster, "deploy --dry-run renamed:app -o json", EXIT_WOULD_REFUSE))
    (pause,) = report["would_pause"]
    assert (pause["example"], pause["count"], report["would_continue"]) == (inside.id, 1, 1)
    assert "continues at 'review'" in pause["difference"]["summary"]


def test_a_changed_question_is_forecast_and_an_operator_can_keep_its_answer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A graph that no longer asks is forecast too. The report quotes no question, but a paused task's error does."""
    reworded = GRAPH_APP.replace("Go on?", "Continue?")
    (tmp_path / "refunds.py").write_text(GRAPH_APP)
    (tmp_path / "reworded.py").write_text(reworded)
    (tmp_path / "silent.py").write_text(GRAPH_APP.replace('interrupt("Go on?")', '"yes"'))
    with app_cluster(tmp_path, "refunds:app", workers=1, stop_grace_s=0.1) as cluster:
        tasks = cluster.client().tasks
        refund, confirm = (tasks.submit(name, user="ann") for name in ("refund", "confirm"))
        wait_until(lambda: refund.get().wait.signals and confirm.get().wait.signals, "both ask")
        (first,) = refund.get().wait.signals
        monkeypatch.chdir(tmp_path)
        report = clusterctl(cluster, "deploy --dry-run silent:app", EXIT_WOULD_REFUSE)
        assert "node 'review' goes on without asking" in report
        report = clusterctl(cluster, "deploy --dry-run reworded:app", EXIT_WOULD_REFUSE)
        assert report.count("asks another question") == 2
        assert "Go on?" not in report

        (tmp_path / "refunds.py").write_text(reworded)
        cluster.restart("w1")
        wait_for_instances(cluster)
        refund.signal(first, "yes")
        confirm.signal("ok", True)
        wait_until(lambda: refund.get().is_paused and confirm.get().is_paused, "both are paused")
        for task in refund, confirm:
            shown = " ".join(clusterctl(cluster, f"tasks show {task.id}").split())
            assert "it was 'Go on?', and is now 'Continue?'" in shown
            clusterctl(cluster, f"tasks keep-replies {task.id}")
        assert confirm.result(WAIT_S) is True
        wait_until(lambda: set(refund.get().wait.signals) - {first}, "the next node asks")

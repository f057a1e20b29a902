"""AG-UI and the AI SDK's protocol with their real clients, and the example page in Chromium."""

from __future__ import annotations

import base64
import subprocess
from collections.abc import Callable, Iterator
from dataclasses import replace

import pytest
from ag_ui.core import Event
from pydantic import TypeAdapter

from coordinator.apps.threads.controls import ANSWER_NEEDS_BUTTON, STOPPED
from coordinator.common.config.sections.tasks import PoolSettings
from coordinator.common.config.settings import ClusterConfig
from coordinator.fleet.tasks.notices import FAILED_TEXT
from tests.support.front_ends import Tab, install_clients, node_clients
from tests.support.images import PNG, PNG_BASE64, PNG_URL
from tests.support.samples import block
from tests.support.servers.programs import require_program
from tests.support.servers.scripted_model import call, script
from tests.support.threads import Chats, chat_cluster
from tests.support.waiting import WAIT_S, wait_until
from tools.dev.openclaw import NODE
from worker_agent.sdk.threads import HAS_INVISIBLE
from worker_agent.tasks.gateway.front_ends.intents import STALE

pytestmark = pytest.mark.full
PROTOCOLS = ("ag-ui", "ai-sdk")
WORDS, HALF = "one two three four five six seven eight", "assistant one two three four five "
YES, NO = {"approved": True}, {"approved": False}
EVENTS = TypeAdapter(list[Event])
Open = Callable[[str], Tab]
ORIGIN = "http://127.0.0.1:8000"


def with_round_robin(config: ClusterConfig) -> ClusterConfig:
    """Give each worker its share of the turns. The default balancer avoids one on which a test's turn has failed."""
    pool = PoolSettings("default", balancer="round_robin")
    return replace(config, tasks=replace(config.tasks, pools=(pool,)))


@pytest.fixture(scope="module")
def chats(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Chats]:
    app = "tests.support.apps.front_ends:app"
    directory = tmp_path_factory.mktemp("fronts")
    with chat_cluster(directory, app, change=with_round_robin, gateway_origins=(ORIGIN,), stop_grace_s=0.5) as running:
        yield running


@pytest.fixture(scope="module")
def node() -> Iterator[subprocess.Popen[str]]:
    with node_clients() as process:
        yield process


@pytest.fixture(params=PROTOCOLS)
def open_tab(request: pytest.FixtureRequest, chats: Chats, node: subprocess.Popen[str]) -> Open:
    return lambda task: Tab(node, request.param, chats.user(), task)


def check(tab: Tab, *expected: str) -> None:
    """Check the client's transcript, and that a reload gives exactly the same messages."""
    assert tab.transcript() == list(expected)
    (fresh := tab.another()).do("reload")
    assert fresh.transcript() == list(expected)
    shown = tab.state["messages"]
    for message in shown:
        for part in message.get("parts", ()):
            part.pop("callProviderMetadata", None)  # Only a page that was offered a call has its key.
    assert fresh.state["messages"] == shown
    EVENTS.validate_python(tab.state["events"] + fresh.state["events"])


def start_half(tab: Tab) -> str:
    """Send a message whose reply stops half-way, and return it."""
    tab.user.chats.model.hold(f"{tab.user.name}/model/0")
    tab.start("send", prompt := script(tab.user.name, WORDS))
    tab.wait_for(HALF)
    return f"user {prompt}"


def start_fickle(tab: Tab) -> str:
    """Send a message whose reply stops half-way, and return the place where."""
    tab.user.chats.model.hold(place := f"{tab.user.name}/speak")
    tab.start("send", place)
    tab.wait_for("assistant say")
    return place


def check_fickle(tab: Tab) -> None:
    asked, reply, _ = tab.user.events("a")
    assert reply.text == f"say {reply.reasoning.removeprefix('hmm ')} done"
    check(tab, f"user {asked.text}", f"reasoning {reply.reasoning}", f"assistant {reply.text}")


def start_approval(tab: Tab) -> list[str]:
    """Send a message whose second tool needs an approval, and return the transcript once that is given."""
    name = tab.user.name
    prompt = script(name, [call("look", place=f"{name}/look")], [call("send", place=f"{name}/send")], "sent")
    assert (tab.do("send", prompt), tab.state["approvals"]) == ("interrupt", [f"Send {name}/send?"])
    return [f"user {prompt}", "call look", "tool done", "call send", "tool done", "assistant sent"]


def test_plain_turns_and_a_second_user(open_tab: Open) -> None:
    """The thread is the history. Another user's thread with the same id is another one."""
    tab, other = open_tab("chat"), open_tab("chat")
    assert [tab.do("send", "hi"), tab.do("send", "more")] == ["success", "success"]
    assert "MESSAGES_SNAPSHOT" not in [each["type"] for each in tab.state["events"]]
    other.do("reload")
    assert other.transcript() == []
    other.do("send", "mine")
    check(other, "user mine", "assistant 1: mine")
    check(tab, "user hi", "assistant 1: hi", "user more", "assistant 2: more")

    path = f"/v1/{tab.protocol}/chat"
    assert other.user.request("POST", f"{path}?user={tab.user.name}", json={}).status_code == 403
    assert other.user.request("POST", path, json={}).status_code == 400
    assert Tab(tab.node, tab.protocol, tab.user.chats.user(["echo"]), "chat").do("send", "hi").startswith("error")
    allowed = tab.user.request("OPTIONS", path, headers={"Origin": ORIGIN}).headers["Access-Control-Allow-Headers"]
    assert {*tab.state["headers"], "x-critical"} <= {"accept", *allowed.lower().split(", ")}


def test_an_attachment_reaches_the_model_once(open_tab: Open, chats: Chats) -> None:
    tab = open_tab("chat")
    assert tab.do("send", "look", PNG_BASE64) == "success"
    assert chats.model.requests[-1]["messages"][0]["content"][1]["image_url"]["url"] == PNG_URL
    tab.do("reload")
    check(tab, "user look", "file image/png", "assistant 1: look")
    assert "/v1/threads/a/attachments/1/0" in str(tab.state["messages"])
    assert tab.do("regenerate") == "success"
    assert PNG_URL in str(chats.model.requests[-1])


def test_a_reload_in_mid_stream_joins_the_turn(open_tab: Open, chats: Chats) -> None:
    """So does a client that has half of the reply. Closing the connection cancels nothing."""
    asked = start_half(tab := open_tab("chat"))
    tab.do("drop")
    tab.start("reload" if tab.protocol == "ag-ui" else "resume")
    (fresh := tab.another()).start("reload")
    fresh.wait_for(HALF)
    chats.model.release(f"{tab.user.name}/model/0")
    for each in tab, fresh:
        assert each.outcome() == "success"
        check(each, asked, f"assistant {WORDS}")
    assert chats.model.visits(tab.user.name) == {"model/0": 1}


def test_stop_keeps_the_text_and_closes_an_approval(open_tab: Open) -> None:
    asked = start_half(tab := open_tab("chat"))
    tab.user.request("POST", "/v1/threads/a/stop")
    assert tab.outcome() == "cancelled"
    check(tab, asked, HALF)

    expected = start_approval(tab := open_tab("agent"))
    tab.user.request("POST", "/v1/threads/a/stop")
    wait_until(lambda: tab.user.events("a")[-1].type == "end", "the turn has ended")
    assert tab.do("answer", YES) == "cancelled"
    check(tab, *expected[:4])


def test_a_failed_turn_shows_only_what_is_meant_for_the_user(open_tab: Open) -> None:
    tab = open_tab("echo")
    assert tab.do("send", "refuse") == "error: Your plan does not include that."
    assert tab.do("send", "crash") == f"error: {FAILED_TEXT}"
    assert tab.do("send", "hi") == "success"
    check(tab, "user refuse", "user crash", "user hi", "assistant HI")


def test_a_retry_that_says_something_else_replaces_the_reply(open_tab: Open, chats: Chats) -> None:
    place = start_fickle(tab := open_tab("fickle"))
    chats.model.wait_held(place)
    chats.model.fail(place, 500)
    chats.model.release(place)
    assert tab.outcome() == "success"
    check_fickle(tab)


def test_several_approvals_are_open_at_once(open_tab: Open) -> None:
    tab = open_tab("pair")
    assert tab.do("send", "go") == "interrupt"
    wait_until(lambda: [each.type for each in tab.user.events("a")].count("approval") == 2, "both are open")
    (tab := tab.another()).do("reload")
    assert tab.state["approvals"] == ["pay", "ship"]
    assert tab.do("answer", YES, NO | {"reason": "later"}) == "success"
    assert tab.transcript() == ["user go", "assistant Asking.", "assistant [True, 'later']"]


def test_one_approval_of_several_calls_is_not_shown_as_that_of_one(open_tab: Open) -> None:
    tab = open_tab("batch")
    assert (tab.do("send", "go"), tab.state["approvals"]) == ("interrupt", ["Pay and ship?"])
    assert tab.do("answer", NO | {"reason": "later"}) == "success"
    assert tab.transcript() == ["user go", "assistant later"]


def test_an_approval_shows_invisible_characters(open_tab: Open) -> None:
    tab = open_tab("mailer")
    expected = ["No[U+E0031]" if tab.protocol == "ai-sdk" else HAS_INVISIBLE]
    assert (tab.do("send", "No\U000e0031"), tab.state["approvals"]) == ("interrupt", expected)
    reloaded = tab.another()
    reloaded.do("reload")
    assert reloaded.state["approvals"] == expected
    assert tab.do("answer", NO) == "success"


def test_declining_an_alternative_does_not_answer_the_next_wait(open_tab: Open) -> None:
    tab = open_tab("choose_drinks")
    assert tab.do("send", "go") == "interrupt"
    assert tab.do("answer", NO | {"reason": "a string would be true"}, YES) == "interrupt"
    assert tab.do("answer", NO, YES) == "success"
    assert tab.transcript() == ["user go", "assistant water water"]


def test_a_taken_message_gets_the_approval_and_the_reply_of_its_taker(open_tab: Open, chats: Chats) -> None:
    tab = open_tab("taker")
    chats.model.hold(place := f"{tab.user.name}/busy")
    tab.start("send", place)
    chats.model.wait_held(place)
    tab.do("drop")
    tab.start("send", "and this")
    wait_until(lambda: len(tab.user.events("a")) == 2, "the second message is stored")
    chats.model.release(place)
    assert (tab.outcome(), tab.state["approvals"]) == ("interrupt", ["Reply?"])
    assert tab.do("answer", NO) == "success"
    check(tab, f"user {place}", "user and this", "assistant 2 messages: False")


def test_a_new_message_withdraws_an_approval(open_tab: Open, chats: Chats) -> None:
    """Neither a Yes that the client has held back, nor one from another tab, lets the call run."""
    start_approval(tab := open_tab("agent"))
    other = tab.another()
    other.do("reload")
    if tab.protocol == "ai-sdk":
        tab.do("holdYes")
    assert tab.do("correct", "thanks") == "success"
    assert other.do("answer", YES) == "cancelled"
    assert "send" not in chats.model.visits(tab.user.name)
    tab.do("reload")
    assert "withdrawn" in str(tab.state["messages"]).lower()
    assert tab.state["approvals"] == []


def test_a_typed_yes_leaves_an_approval_open_and_a_typed_stop_closes_it(open_tab: Open, chats: Chats) -> None:
    tab = open_tab("agent")
    start_approval(tab)
    tab.do("correct", "yes")
    assert tab.transcript()[-1] == f"assistant {ANSWER_NEEDS_BUTTON}"
    assert "send" not in chats.model.visits(tab.user.name)
    assert tab.do("answer", YES) == "success"
    assert chats.model.visits(tab.user.name)["send"] == 1

    tab = open_tab("agent")
    start_approval(tab)
    assert tab.do("correct", "stop") == "success"
    assert tab.transcript()[-1] == f"assistant {STOPPED}"


def test_edit_regenerate_and_retry(open_tab: Open, chats: Chats) -> None:
    """The model gets what the page shows, and a reload shows nothing that is superseded."""
    tab = open_tab("chat")
    for text in "hi", "my salary is 90k", "more":
        tab.do("send", text)
    assert tab.do("edit", "no comment", 1) == "success"
    assert "90k" not in str(chats.model.requests[-1])
    assert tab.do("regenerate") == "success"
    assert [each.type for each in tab.user.events("a")].count("rewind") == 2
    check(tab, "user hi", "assistant 1: hi", "user no comment", "assistant 2: no comment")
    assert tab.do("edit", "hello", 0) == "success"
    check(tab, "user hello", "assistant 1: hello")

    tab = open_tab("echo")
    assert tab.do("send", "refuse") == tab.do("regenerate") == "error: Your plan does not include that."
    assert [each.type for each in tab.user.events("a")] == ["user", "end", "rewind", "user", "end"]


def test_a_stale_tab_loses_nothing(open_tab: Open) -> None:
    tab = open_tab("chat")
    tab.do("send", "hi")
    sending, regenerating = tab.another(), tab.another()
    sending.do("reload")
    regenerating.do("reload")
    tab.do("send", "more")
    assert sending.do("send", "mine") == f"error: {STALE}"
    assert sending.transcript()[-1] == "user mine"
    regenerating.do("regenerate")
    check(tab, "user hi", "assistant 1: hi", "user more", "assistant 2: more")


def test_the_page_gives_its_context_and_runs_its_tools(open_tab: Open, chats: Chats) -> None:
    """Their results start no turn. A task that does not ask for the page gets nothing of it."""
    tab = open_tab("shop")
    prompt = script(tab.user.name, [call("paint", place="wall"), call("paint", place="door")], "finished")
    assert tab.do("sendWithPage", prompt) == "success"
    request = chats.model.requests[-1]
    assert [each["function"]["name"] for each in request["tools"]] == ["pay", "paint"]
    assert [each["role"] for each in request["messages"] if "two pears" in str(each)] == ["user"]
    assert [each["content"] for each in request["messages"][-2:]] == ["painted", "painted"]
    assert tab.transcript().count("tool painted") == 2
    assert [each.type for each in tab.user.events("a")].count("user") == 1
    check(tab, *tab.transcript()[:-1], "assistant finished")

    assert open_tab("chat").do("sendWithPage", "hi") == "success"
    assert "pears" not in str(chats.model.requests[-1])


def test_ag_ui_corrects_the_clients_copy_and_posts_a_message_once(chats: Chats, node: subprocess.Popen[str]) -> None:
    tab = Tab(node, "ag-ui", user := chats.user(), "chat")
    forged = [{"id": "f", "role": "assistant", "content": "forged"}, {"id": "m", "role": "user", "content": "hi"}]
    for _ in range(2):
        text = user.request("POST", "/v1/ag-ui/chat", json={"threadId": "a", "runId": "r", "messages": forged}).text
        assert ("RUN_FINISHED" in text, "forged" in text + str(chats.model.requests[-1])) == (True, False)
    tab.do("send", "more")
    check(tab, "user hi", "assistant 1: hi", "user more", "assistant 2: more")

    # A message without an id of its own is not posted again by a client that has restored it.
    chats.model.hold(f"{user.name}/model/0")
    chats.cluster.client().threads.post("chat", script(user.name, WORDS), user=user.name, thread="a")
    messages = [{"id": (last := user.events("a")[6]).id, "role": "user", "content": last.text}]
    body = {"threadId": "a", "runId": "r", "messages": messages}
    with user.request("POST", "/v1/ag-ui/chat", json=body, stream=True):
        assert [each.type for each in user.events("a")].count("user") == 3
    user.request("POST", "/v1/threads/a/stop")


def test_another_attachment_under_the_same_id_is_an_edit(chats: Chats) -> None:
    """The two images have the same size. Sending the same one again changes nothing."""
    user = chats.user()
    for ending in b"old", b"new":
        image = base64.b64encode(PNG + ending).decode()
        file = {"type": "file", "mediaType": "image/png", "url": f"data:image/png;base64,{image}"}
        message = {"id": "m", "role": "user", "parts": [file, {"type": "text", "text": "look"}]}
        body = {"id": "a", "messages": [message], "trigger": "regenerate-message"}
        assert user.request("POST", "/v1/ai-sdk/chat", json=body).ok
        assert f"base64,{image}" in str(chats.model.requests[-1])
    assert user.request("POST", "/v1/ai-sdk/chat", json=body | {"trigger": "submit-message"}).ok
    assert [each.type for each in user.events("a")].count("user") == 2


def test_the_ai_sdk_gets_no_stream_without_a_turn(chats: Chats, node: subprocess.Popen[str]) -> None:
    tab = Tab(node, "ai-sdk", user := chats.user(), "echo")
    assert user.request("GET", "/v1/ai-sdk/echo/a/stream").status_code == 204
    tab.do("send", "hi")
    assert user.request("GET", "/v1/ai-sdk/echo/a/stream").status_code == 204
    body = {"id": "a", "messages": tab.state["messages"]}
    assert "send a user's message" in user.request("POST", "/v1/ai-sdk/echo", json=body).text
    assert len(user.events("a")) == 3


def test_the_guides_ag_ui_sample_runs(chats: Chats) -> None:
    user, sample = chats.user(), block("calling/chat.md", "AG-UI").replace("/chat", "/taker")
    code = f"const gateway = {chats.url()!r}, token = {user.token!r};\n{sample}"
    command = [str(require_program(NODE)), "--input-type=module"]
    subprocess.run(command, input=code, text=True, cwd=install_clients(), timeout=WAIT_S, check=True)
    assert user.events("trip")[-2].text == "1 messages: True"


def test_clients_end_with_the_transcript_after_a_kill(chats: Chats, node: subprocess.Popen[str]) -> None:
    """Each protocol loses the worker that runs its turn, with and without its gateway."""

    def start_on_w1(protocol: str, gateway: str) -> Tab:
        for _ in range(30):
            place = start_fickle(tab := Tab(node, protocol, chats.user(), "fickle", gateway))
            chats.model.wait_held(place)
            if tab.user.runner_of(tab.user.events("a")[0].turn) == "w1":
                return tab
            chats.model.release(place)
        pytest.fail("no turn has run on w1")

    kept, cut = ([start_on_w1(each, gateway) for each in PROTOCOLS] for gateway in ("w2", "w1"))
    with chats.killed("w1"):
        for tab in cut:
            assert tab.outcome().startswith("error")
            tab.gateway = "w2"
        for tab in kept:
            assert tab.outcome() == "success"
            check_fickle(tab)
        for tab in cut:
            assert not tab.do("reload").startswith("error")
            tab.do("reload")  # The AI SDK's turn may have ended between its two requests.
            check_fickle(tab)


def test_an_approval_is_answered_after_a_restart(chats: Chats, node: subprocess.Popen[str]) -> None:
    """By the client that was asked, and by a new one. A gateway that stops ends its streams with an error."""
    tabs = [Tab(node, each, chats.user(), "agent") for each in PROTOCOLS * 2]
    expected = [start_approval(each) for each in tabs]
    streaming = [Tab(node, each, chats.user(), "pause") for each in PROTOCOLS]
    for tab in streaming:
        tab.start("send", "go")
        tab.wait_for("assistant before")
    chats.cluster.stop(["w1"])
    assert {each.outcome().partition(";")[0] for each in streaming} == {"error: the gateway is stopping"}
    chats.cluster.kill("w2")
    chats.cluster.start(["w1", "w2"])
    chats.cluster.wait_ready()
    for index, lines in enumerate(expected):
        if index >= len(PROTOCOLS):
            tabs[index] = tabs[index].another()
            assert tabs[index].do("reload") == "interrupt"
        assert tabs[index].do("answer", YES) == "success"
        check(tabs[index], *lines)
        assert chats.model.visits(tabs[index].user.name)["send"] == 1
    for tab in streaming:
        (fresh := tab.another()).start("reload")
        fresh.wait_for("assistant before")
        chats.cluster.client().tasks.handle(tab.user.events("a")[0].turn).signal("go")
        assert fresh.outcome() == "success"
        check(fresh, "user go", "assistant before after")

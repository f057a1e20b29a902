"""Threads through HTTP, the client and the CLI, and MCP and OpenAI chat with their real clients, on one cluster."""

from __future__ import annotations

import asyncio
import base64
import json
import os
import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import mcp_types as types
import openai
import pytest
from mcp import MCPError

from coordinator.client import File, Refused, TaskCancelled, records
from coordinator.common.model.errors import CoordinatorError
from coordinator.local.daemons import program
from tests.support.forking import run_clusterctl
from tests.support.images import PNG
from tests.support.mcp_clients import Tasks, conformance_command, mcp_client, poll, signing_proxy, task_request, text_of
from tests.support.servers.scripted_model import call, script
from tests.support.terminal import at_keyboard
from tests.support.threads import Chats, User, chat_cluster
from tests.support.waiting import WAIT_S, wait_until

pytestmark = pytest.mark.behaviour
WORDS = "one two three four five six seven eight"
ACCEPT = {"action": "accept", "content": {}}
PAGE = "https://app.example.com"
both_revisions = pytest.mark.parametrize("mode", ["auto", "legacy"])


@pytest.fixture(scope="module")
def chats(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Chats]:
    directory = tmp_path_factory.mktemp("threads")
    with chat_cluster(directory, "tests.support.apps.protocols:app", gateway_origins=(PAGE,)) as running:
        yield running


# Threads


def post(user: User, task: str, text: str, thread: str = "a", **fields: Any) -> Any:
    response = user.request("POST", f"/v1/threads/{thread}/messages", json={"task": task, "text": text, **fields})
    assert response.status_code == 202, response.text
    return response.json()


def follow(user: User, thread: str = "a", **options: Any) -> Iterator[Any]:
    with user.request("GET", f"/v1/threads/{thread}/events", stream=True, **options) as response:
        for line in response.iter_lines(chunk_size=None):
            if line.startswith(b"data: "):
                yield json.loads(line.removeprefix(b"data: "))


def until(events: Iterator[Any], kind: str) -> Any:
    return next(each for each in events if each.get("type") == kind)


def finish(user: User, posted: Any) -> Any:
    return user.request("GET", f"/v1/tasks/{posted['turn']}?wait_s=45").json()


@pytest.mark.smoke("the chat page")
def test_a_link_opens_the_chat_page(chats: Chats) -> None:
    """Its token reaches only its user's conversations, and the page's route serves only the page's files."""
    command = ("--config", str(chats.cluster.config_path), "threads", "link", "--user", "lena")
    url, _, token = run_clusterctl(*command).stdout.strip().partition("#token=")
    assert url == f"{chats.url()}/chat"
    user = User(chats, "lena", token)
    page = user.request("GET", "/chat")
    assert "default-src 'none'" in page.headers["Content-Security-Policy"]
    assert user.request("GET", "/chat", headers={"If-None-Match": page.headers["ETag"]}).status_code == 304
    assert user.request("GET", "/chat/static/shared/markdown.js").ok
    assert user.request("GET", "/chat/static/..%2Froutes.py").status_code == 404

    assert "echo" in user.request("GET", "/chat/session").json()["tasks"]
    assert user.request("GET", "/v1/threads?user=bob").status_code == 403
    assert user.request("POST", "/v1/tasks/heartbeat", json={"text": "hi"}).status_code == 403
    assert User(chats, "", chats.service_token).request("GET", "/chat/session").status_code == 403
    assert "needs only a message" in run_clusterctl(*command, "--task", "heartbeat").stderr


def test_a_long_thread_is_summarized_in_the_background(chats: Chats, monkeypatch: pytest.MonkeyPatch) -> None:
    """The user's token does not list the summary task, and no user can start it."""
    monkeypatch.setattr(chats.model, "choose", lambda _: ("long", "Noted."))
    user = chats.user(tasks=["chat"])
    for _ in range(2):
        finish(user, post(user, "chat", "word" * 17_000))
    wait_until(lambda: user.events("a")[-1].type == "summary", "the thread has a summary")
    finish(user, post(user, "chat", "hi"))
    assert chats.model.requests[-1]["messages"][0]["content"].startswith("[A summary of")

    refused = chats.user().request("POST", "/v1/tasks/summaries.chat", json={"thread": "a", "tokens_max": 1})
    assert "cannot be submitted" in refused.text


@pytest.mark.smoke("threads and approvals")
def test_a_user_talks_approves_and_reads_back(chats: Chats) -> None:
    """One stream follows the thread from before its creation, across turns. Another user reaches none of it."""
    user, other = chats.user(tasks=["agent", "chat"]), chats.user()
    events, image = follow(user), PNG + os.urandom(2 << 20)
    attachment = {"data": base64.b64encode(image).decode(), "media_type": "image/png", "filename": "cat.png"}
    first = post(user, "chat", "look", id="m1", attachments=[attachment])
    assert post(user, "chat", "look", id="m1", attachments=[attachment]) == first | {"is_duplicate": True}
    url = until(events, "user")["attachments"][0]["url"]
    assert until(events, "assistant")["text"] == "1: look"
    assert user.request("GET", url, "w2").content == image

    post(user, "agent", script(user.name, [call("send", place=f"{user.name}/send")], "sent"))
    path = f"/v1/threads/a/approvals/{until(events, 'approval')['id']}"
    assert user.request("GET", "/v1/threads").json()["threads"][0]["turns"][0]["needs_answer"]
    for method, each in ("GET", "/v1/threads/a"), ("GET", url), ("POST", path), ("POST", "/v1/threads/a/stop"):
        body = True if each == path else None
        assert other.request(method, each, json=body).status_code == 404
        assert other.request(method, f"{each}?user={user.name}", json=body).status_code == 403
    assert user.request("POST", path).status_code == 400  # A request without a body approves nothing.
    assert user.request("POST", path, "w2", json=True).status_code == 204
    assert (until(events, "answer")["sender"], until(events, "end")["state"]) == ("user", "succeeded")
    assert user.request("POST", path, json=True).status_code == 409

    page = user.request("GET", "/v1/threads/a?limit=3").json()
    assert [each["type"] for each in page["events"]] == ["tool", "assistant", "end"]
    earlier = user.request("GET", f"/v1/threads/a?before={page['events'][0]['position']}").json()["events"]
    assert [each["position"] for each in earlier + page["events"]] == list(range(1, page["thread"]["length"] + 1))
    assert next(follow(user, headers={"Last-Event-ID": "3"}))["position"] == 4

    assert user.request("DELETE", "/v1/threads/a").status_code == 204
    assert "not found" in next(events)["message"]
    assert user.request("GET", "/v1/threads").json() == {"threads": [], "next": ""}
    assert not chats.cluster.client().blobs.list(user.name)


def test_a_user_edits_regenerates_renames_searches_and_resets(chats: Chats) -> None:
    """A stale tab is refused, and another user reaches none of it."""
    user, other = chats.user(tasks=["echo"]), chats.user()
    finish(user, post(user, "echo", "my salary is 90k", id="m1"))
    finish(user, post(user, "echo", "hello"))
    edit = {"task": "echo", "text": "my rent is 1k", "id": "m1", "replaces": 1}
    assert user.request("POST", "/v1/threads/a/messages", json=edit | {"seen": 3}).status_code == 409
    edited = user.request("POST", "/v1/threads/a/messages", json=edit | {"seen": 6}).json()
    finish(user, edited)
    again = {"task": "echo", "position": edited["position"]}
    regenerated = user.request("POST", "/v1/threads/a/regenerate", json=again).json()
    assert finish(user, regenerated)["result"] == "MY RENT IS 1K"
    assert user.request("POST", "/v1/threads/a/regenerate", json=again).json() == regenerated | {"is_duplicate": True}
    events = user.request("GET", "/v1/threads/a?view=visible").json()["events"]
    assert [each["type"] for each in events] == ["rewind", "rewind", "user", "assistant", "end"]

    changes = [
        ("PATCH", "/v1/threads/a", {"title": "Money"}),
        ("POST", "/v1/threads/a/reset", None),
    ]
    for method, path, body in changes:
        assert other.request(method, path, json=body).status_code == 404
        assert other.request(method, f"{path}?user={user.name}", json=body).status_code == 403
        assert user.request(method, path, "w2", json=body).json()["title"] == "Money"
    assert user.request("POST", "/v1/threads/a/rewind", json={"position": regenerated["position"]}).status_code == 409
    for worker_id in "w1", "w2":
        matches = user.request("GET", "/v1/threads/-/search?q=my+is", worker_id).json()["matches"]
        assert [each["excerpt"] for each in matches] == ["MY RENT IS 1K", "my rent is 1k"]
    assert other.request("GET", "/v1/threads/a/search?q=my").json() == {"matches": [], "next": ""}
    assert other.request("GET", f"/v1/threads/a/search?q=my&user={user.name}").status_code == 403


@pytest.mark.parametrize("name_chars", [3, 2_000_000])
def test_a_regeneration_has_the_arguments_of_the_earlier_turn(chats: Chats, name_chars: int) -> None:
    """Also with a user's token, and if they are in a blob."""
    user = chats.user(tasks=["sign"])
    threads = chats.cluster.client().threads
    name = "n" * name_chars
    threads.post("sign", "hi", user=user.name, thread="a", arguments={"name": name}).result(WAIT_S)
    again = {"task": "sign", "position": 1}
    regenerated = user.request("POST", "/v1/threads/a/regenerate", json=again).json()
    assert user.request("POST", "/v1/threads/a/regenerate", json=again).json() == regenerated | {"is_duplicate": True}
    turn = threads.regenerate("sign", regenerated["position"], user=user.name, thread="a")
    assert turn.result(WAIT_S) == f"hi, {name}"


def test_a_message_of_combining_marks_is_searched(chats: Chats) -> None:
    """Normalizing it in one piece would stop the worker until it has lost its shards."""
    user = chats.user(tasks=["echo"])
    finish(user, post(user, "echo", "a" + "\u0301" * 50_000 + "\u0316" * 50_000 + " needle"))
    matches = user.request("GET", "/v1/threads/-/search?q=needle").json()["matches"]
    assert len(matches) == 2


def test_threads_run_side_by_side_and_stop_keeps_the_text(chats: Chats) -> None:
    user, threads = chats.user(), chats.cluster.client().threads
    chats.model.hold(f"{user.name}/model/0")
    slow = threads.post("chat", script(user.name, WORDS), user=user.name, thread="a")
    queued = threads.post("chat", "next", user=user.name, thread="a")
    text, events = "", follow(user)
    while text != "one two three four five ":
        text += until(events, "draft").get("text", "")
    assert threads.post("echo", "hi", user=user.name, thread="b").result(WAIT_S) == "HI"
    assert until(follow(user, worker_id="w2"), "draft")["text"] == text  # As after a reload.
    assert [each.id for each in threads.list(user=user.name, limit=1).threads] == ["b"]
    assert [
        each.id for each in threads.list(user=user.name, start=threads.list(user=user.name, limit=1).next).threads
    ] == ["a"]

    assert user.request("POST", "/v1/threads/a/stop").json() == {"stopped": 2}
    for each in slow, queued:
        with pytest.raises(TaskCancelled):
            each.result(WAIT_S)
    assert [(each.type, each.text) for each in user.events("a") if each.turn == slow.id][1:] == [
        ("assistant", text),
        ("end", "the task was cancelled"),
    ]


def ctl(user: User, *arguments: str | Path, typed: str = "", status: int = 0) -> tuple[str, str]:
    done = run_clusterctl("--config", user.chats.cluster.config_path, *arguments, "--user", user.name, typed=typed)
    assert done.returncode == status, done.stderr
    assert "\x1b" not in done.stdout + done.stderr
    return done.stdout, done.stderr


@pytest.mark.full
@pytest.mark.parametrize("correction", ["make it 50", "50"])
def test_a_correction_at_the_prompt_withdraws_the_approval(chats: Chats, correction: str) -> None:
    """A number is valid JSON, but no answer: it would be true in an `if`."""
    user = chats.user()
    asking = script(user.name, [call("send", place=f"{user.name}/send")], "sent")
    replies, _ = ctl(user, "chat", "agent", typed=f"{asking}\n{correction}\n")
    assert replies.endswith(f"{correction}\n")
    assert json.loads(ctl(user, "threads", "show", "main", "-o", "json")[0])["approvals"] == []
    assert "send" not in chats.model.visits(user.name)


@pytest.mark.full
def test_a_script_uses_chat_and_the_threads_commands(chats: Chats, tmp_path: Path) -> None:
    """Only new replies go to standard output, and a script is not asked for the answer to an older approval."""
    user = chats.user()
    (note := tmp_path / "note.txt").write_text("milk")
    replies, _ = ctl(user, "chat", "chat", "--attach", note, typed="see\nand\x1b[2J\n")
    assert replies == "1: see[Attached file note.txt (text/plain)]\nmilk\n2: and\\x1b[2J\n"
    asking = script(user.name, [call("send", place=f"{user.name}/send")], "sent")
    replies, notes = ctl(user, "chat", "agent", typed=f"{asking}\ny\n{asking}\n")
    assert replies == "sent\n"
    for text in "user: [attached note.txt", "assistant: [call send {", "approval: Send ", "tool: done", "keeps waiting":
        assert text in notes
    (approval,) = json.loads(ctl(user, "threads", "show", "main", "-o", "json")[0])["approvals"]
    resumed = ctl(user, "chat", "echo")[1]
    assert f"open {approval['id']} approval: Send" in resumed
    assert f"run: clusterctl threads answer main {approval['id']} true --user " in resumed
    assert "needs an answer" in ctl(user, "threads", "list")[0]
    ctl(user, "threads", "answer", "main", approval["id"], "false")
    wait_until(lambda: "tool: denied" in ctl(user, "threads", "show", "main")[0], "the turn goes on")
    assert "is not open" in ctl(user, "threads", "answer", "main", approval["id"], status=1)[1]
    assert ctl(user, "threads", "show", "main", "--after", "2", "--before", "5")[0] == (
        "   3  end: succeeded\n   4  user: and\\x1b[2J\n"
    )

    assert "does not include" in ctl(user, "chat", "echo", "--thread", "b", typed="refuse\n", status=1)[1]
    turn = chats.cluster.client().threads.post("agent", asking, user=user.name, thread="b")
    turn.signal("other")
    shown = run_clusterctl("--config", chats.cluster.config_path, "tasks", "show", turn.id).stdout
    assert (["thread", "b"] in map(str.split, shown.splitlines()), "other from operator/" in shown) == (True, True)
    assert ctl(user, "threads", "stop", "b")[0] == "turns stopped: 1\n"
    ctl(user, "threads", "delete", "b")
    assert "not found" in ctl(user, "threads", "delete", "b", status=1)[1]
    assert [each["id"] for each in json.loads(ctl(user, "threads", "list", "-o", "json")[0])["threads"]] == ["main"]
    assert "cannot be a turn" in ctl(user, "chat", "heartbeat", "--thread", "b", status=1)[1]


@pytest.mark.full
def test_the_terminal_edits_searches_and_resets(chats: Chats) -> None:
    user = chats.user()
    replies, notes = ctl(user, "chat", "echo", typed="tee\n/edit tea\n/retry\n/title Drinks\n/new\n/search te\nmilk\n")
    assert replies == "TEE\nTEA\nTEA\nMILK\n"
    assert "main 10 assistant: TEA\nmain 9 user: tea\n" in notes
    assert ctl(user, "threads", "search", "tee")[0] == "no messages\n"
    ctl(user, "threads", "rewind", "main", "13")
    assert "milk" not in ctl(user, "threads", "show", "main")[0]
    assert "13  superseded user: milk" in ctl(user, "threads", "show", "main", "--all")[0]
    ctl(user, "threads", "reset", "main")
    ctl(user, "threads", "rename", "main", "Food")
    assert "Food" in ctl(user, "threads", "list")[0]


@pytest.mark.full
def test_a_person_chats_while_another_terminal_follows(chats: Chats) -> None:
    """They answer an older approval, get a message unasked, stop a turn, and go on after a deletion."""
    user, client = chats.user(), chats.cluster.client()
    command, prompt = (program("clusterctl"), "--config", chats.cluster.config_path), f"{user.name}> "
    asking = script(user.name, [call("send", place=f"{user.name}/send")], "it has left")
    client.threads.post("agent", asking, user=user.name, thread="main")
    wait_until(lambda: client.threads.read("main", user=user.name).approvals, "the turn asks")
    with (
        at_keyboard(*command, "chat", "chat", "--user", user.name) as chat,
        at_keyboard(*command, "threads", "show", "main", "--user", user.name, "--after", "1", "-f") as subscriber,
    ):
        assert "approval: Send" in chat.read_to("no answer> ")
        chat.type("y")
        assert "tool: done\nit has left\n" in chat.read_to(prompt)
        client.tasks.submit("heartbeat", {"text": "knock\x1b[2J"}, user=user.name)
        assert chat.read_to(prompt) == f"\nknock\\x1b[2J\n{prompt}"

        chats.model.hold(f"{user.name}-slow/model/0")
        chat.type(script(f"{user.name}-slow", WORDS))
        chat.read_to("\none two three four five ")
        client.tasks.submit("heartbeat", {"text": "meanwhile"}, user=user.name)
        assert chat.read_to("meanwhile\n") == "\nmeanwhile\n"
        chat.process.send_signal(signal.SIGINT)
        said = chat.read_to(prompt)
        assert ("cancelled" in said, "five" in said) == (True, False), said
        assert subscriber.read_to("end: cancelled").startswith("   2  assistant: [call send")

        client.threads.delete("main", user=user.name)
        subscriber.read_to("not found")
        chat.type("again")
        assert chat.read_to(prompt) == f"again\n1: again\n{prompt}"


def test_a_token_that_lists_tasks_reaches_only_their_threads(chats: Chats) -> None:
    user = chats.user(tasks=["chat"])
    client = chats.cluster.client()
    client.threads.post("echo", "private", user=user.name, thread="other").result(WAIT_S)
    client.tasks.submit("heartbeat", {"text": "Good morning."}, user=user.name).result(WAIT_S)
    assert [each["title"] for each in user.request("GET", "/v1/threads").json()["threads"]] == ["Good morning."]
    assert user.request("GET", "/v1/threads/other").status_code == 404
    assert "not found" in next(follow(user, "other"))["message"]
    assert user.request("POST", "/v1/threads/other/messages", json={"task": "chat", "text": "hi"}).status_code == 404
    assert user.request("DELETE", "/v1/threads/other").status_code == 404
    assert user.request("POST", "/v1/threads/other/reset").status_code == 404
    assert user.request("GET", "/v1/threads/-/search?q=private").json()["matches"] == []


def test_a_user_cannot_approve_their_own_request(chats: Chats) -> None:
    """The handler and the audit log learn who has."""
    user, client = chats.user(), chats.cluster.client()
    task = user.request("POST", "/v1/tasks/refund").json()["id"]
    wait_until(lambda: user.request("GET", f"/v1/tasks/{task}").json()["awaited_signals"], "it waits")
    assert user.request("POST", f"/v1/tasks/{task}/signals/approval", json=True).status_code == 403
    finance = User(chats, "", client.tokens.create("finance"))
    assert finance.request("POST", f"/v1/tasks/{task}/signals/approval", json=True).status_code == 200
    assert client.tasks.handle(task).result(WAIT_S) == "token/finance"
    logs = [each for each in client.access.audit(kind="signals").values() if not isinstance(each, CoordinatorError)]
    assert [each.caller for log in logs for each in log.records if task in each.details] == ["token/finance"]


def test_of_two_answers_to_one_wait_the_second_does_not_answer_the_next(chats: Chats) -> None:
    user = chats.user()
    events, posted = follow(user), post(user, "choose_drinks", "go")
    paths = [f"/v1/threads/a/approvals/{until(events, 'approval')['id']}" for _ in range(2)]
    with ThreadPoolExecutor() as pool:
        statuses = list(pool.map(lambda path: user.request("POST", path, json=True).status_code, paths))
    assert sorted(statuses) == [204, 409]
    tea = until(events, "approval")
    assert user.request("POST", f"/v1/threads/a/approvals/{tea['id']}", json=True).status_code == 204
    assert finish(user, posted)["result"] == f"{('tea', 'water')[statuses.index(204)]} tea"


@pytest.mark.parametrize("path", ["threads/a/messages", "ag-ui/chat", "ai-sdk/chat", "chat/completions"])
def test_a_body_with_very_many_values_is_refused_before_it_is_parsed(chats: Chats, path: str) -> None:
    """Parsing millions of them would stall the worker until its session expired."""
    user = chats.user()
    response = user.request("POST", f"/v1/{path}", data=b'{"a":"\\\\","messages":[%s[]]}' % (b"[]," * 300_000))
    assert (response.status_code, "JSON values" in response.text) == (413, True)


def test_very_many_invalid_values_get_a_short_error(chats: Chats) -> None:
    response = chats.user().request("POST", "/v1/ag-ui/chat", json={"messages": [1] * 5_000})
    assert response.status_code == 400
    assert len(response.text) < 500


def test_commas_in_a_message_are_not_values(chats: Chats) -> None:
    assert post(chats.user(), "echo", '\\",[' * 150_000)


def test_a_user_gets_no_text_of_an_exception(chats: Chats) -> None:
    user, client = chats.user(), chats.cluster.client()
    crashed, refused = finish(user, post(user, "echo", "crash")), finish(user, post(user, "echo", "refuse"))
    assert (crashed["error_code"], crashed["id"] in crashed["error"]) == ("internal_error", True)
    assert (refused["error_code"], refused["error"]) == ("plan", "Your plan does not include that.")
    assert "secret-key" in client.tasks.handle(crashed["id"]).get().error
    client.schedules.create("once", "echo", {"message": "crash"}, user=user.name, at=datetime.now(UTC))
    wait_until(lambda: "secret-key" in str(client.schedules.get("once", user=user.name)), "the run has failed")
    chat = {"model": "chat", "messages": [{"role": "user", "content": script(user.name)}]}
    paths = [f"/v1/tasks/{crashed['id']}", f"/v1/tasks/{crashed['id']}/events", "/v1/threads/a", "/v1/schedules"]
    answers = [user.request("GET", each).text for each in paths]
    assert not [each for each in answers if "secret-key" in each]
    chats.model.fail(f"{user.name}/model/0", 400)
    chat["messages"] = [{"role": "user", "content": script(user.name, "never")}]
    assert "scripted" not in user.request("POST", "/v1/chat/completions", json=chat).text


@pytest.mark.full
def test_threads_are_exported_and_erased_with_their_user(chats: Chats, tmp_path: Path) -> None:
    user, copy, client = chats.user(), chats.user(), chats.cluster.client()
    files = [File(b"content", "text/plain")]
    client.threads.post("chat", "one", user=user.name, thread="a", attachments=files).result(WAIT_S)
    client.threads.regenerate("chat", 1, user=user.name, thread="a").result(WAIT_S)
    assert client.users.export(user.name, tmp_path / "ann.gz").thread_events == 7
    client.users.import_(copy.name, tmp_path / "ann.gz")
    assert copy.events("a") == user.events("a")
    client.users.erase(user.name)
    assert not client.users.show(user.name).exists
    with pytest.raises(Refused):
        user.events("a")
    assert client.threads.download(copy.events("a")[0].attachments[0], user=copy.name) == b"content"
    client.threads.post("echo", "two", user=copy.name, thread="a").result(WAIT_S)
    visible = client.threads.read("a", user=copy.name, view="visible").events
    assert [each.text for each in visible if each.type == "user"] == ["one", "two"]


# MCP


def tasks_of(user: User, worker_id: str = "w1") -> list[Any]:
    return list(user.request("GET", "/v1/tasks", worker_id).json()["tasks"])


async def ends_as(user: User, state: str) -> None:
    await asyncio.to_thread(wait_until, lambda: [each["state"] for each in tasks_of(user)] == [state], state)


async def never_asked(context: object, params: object) -> types.ElicitResult:
    raise AssertionError("the questions of an MCP task are in its status")


@both_revisions
async def test_tools_are_listed_called_and_ask_their_user(chats: Chats, mode: str) -> None:
    """Each request goes to the other gateway. Two waits for one signal are two questions."""
    user, asked, notes = chats.user(tasks=["order", "choose", "chat", "protocol_error_job"]), [], []
    answers: list[Any] = [ACCEPT, {"action": "cancel"}, {"action": "decline"}]
    answers.append(ACCEPT | {"content": {"signal": "tea"}})

    async def ask(context: object, params: Any) -> types.ElicitResult:
        asked.append(params.message)
        return types.ElicitResult(**answers.pop(0))

    async def note(progress: float, total: float | None, message: str | None) -> None:
        notes.append(message)

    async with (
        signing_proxy(user, ["w1", "w2"]) as url,
        mcp_client(user, url=url, mode=mode, elicitation_callback=ask) as client,
    ):
        tools = {each.name: each for each in (await client.list_tools()).tools}
        assert list(tools) == ["choose", "order", "protocol_error_job"]
        assert tools["order"].input_schema["required"] == ["place"]
        assert tools["order"].output_schema
        result = await client.call_tool("order", {"place": user.name, "questions": 3}, progress_callback=note)
        assert result.structured_content == {"place": user.name, "answers": [True, False, False]}
        task = chats.cluster.client().tasks.handle(tasks_of(user)[0]["id"]).get()
        assert len(task.attempts) < 3, "each question came only when the task was suspended"
        assert json.loads(text_of(await client.call_tool("choose"))) == ["tea", True]
        assert (asked, notes[0]) == (["Question 0?", "Question 1?", "Question 2?", "Which?"], "leaving")
        invalid, failed = await client.call_tool("order", {"place": 1}), await client.call_tool("protocol_error_job")
        assert invalid.is_error
        assert "place" in text_of(invalid)
        assert failed.is_error
        assert text_of(failed).startswith("internal_error: the task has failed; its id is")
        for name in ("chat", "greet"):
            with pytest.raises(MCPError, match="unknown tool"):
                await client.call_tool(name, {"message": "hi"})


@pytest.mark.full
@both_revisions
async def test_a_cancelled_call_cancels_its_task(chats: Chats, mode: str) -> None:
    """The earlier revisions send a notification, here to another gateway. The new one closes the connection."""
    user = chats.user()
    chats.model.hold(user.name)
    async with signing_proxy(user, ["w1", "w2"]) as url, mcp_client(user, url=url, mode=mode) as client:
        running = asyncio.create_task(client.call_tool("order", {"place": user.name}))
        await asyncio.to_thread(chats.model.wait_held, user.name)
        running.cancel()
        await ends_as(user, "cancelled")


@pytest.mark.smoke("MCP")
async def test_an_mcp_task_is_one_of_ours(chats: Chats) -> None:
    """A late answer does not approve the next wait, and neither the user nor a stranger gets more than their due."""
    user = chats.user()
    options: dict[str, Any] = {"extensions": [Tasks()], "elicitation_callback": never_asked}
    async with mcp_client(user, **options) as client, mcp_client(chats.user(), **options) as stranger:
        task_id = text_of(await client.call_tool("order", {"place": user.name, "questions": 2}))
        [first] = (await poll(client, task_id))["inputRequests"]
        for method in ("get", "cancel", "update"):
            with pytest.raises(MCPError, match="not found"):
                await task_request(stranger, method, task_id, inputResponses={first: ACCEPT})
        with pytest.raises(MCPError, match="not found"):
            await stranger.session.call_tool("order", request_state=task_id, input_responses={})
        await task_request(client, "update", task_id, inputResponses={first: ACCEPT})
        [second] = (await poll(client, task_id))["inputRequests"]
        await task_request(client, "update", task_id, inputResponses={first: ACCEPT})
        assert list((await task_request(client, "get", task_id))["inputRequests"]) == [second] != [first]
        await task_request(client, "cancel", task_id)
        assert (await poll(client, task_id))["status"] == "cancelled"

        task_id = text_of(await client.call_tool("order", {"place": "a", "questions": 1, "senders": "token/finance"}))
        wait_until(lambda: "ok" in user.request("GET", f"/v1/tasks/{task_id}").json()["waiting_reason"], "it waits")
        assert (await task_request(client, "get", task_id))["status"] == "working"

        failed = await poll(client, text_of(await client.call_tool("protocol_error_job")))
        assert failed["status"] == "failed"
        assert "secret-key" not in json.dumps(failed)


def test_bad_mcp_requests_are_refused(chats: Chats) -> None:
    """A page needs a listed origin, and everybody a token."""
    user, ping = chats.user(), {"jsonrpc": "2.0", "id": 1, "method": "ping"}
    assert user.request("POST", "/mcp", json=ping, headers={"Origin": PAGE}).json()["result"] == {}
    assert user.request("POST", "/mcp", json=ping, headers={"Origin": chats.url()}).status_code == 403
    assert user.request("POST", "/mcp", json=ping, headers={"Authorization": ""}).status_code == 401
    assert [user.request(method, "/mcp").status_code for method in ("GET", "DELETE")] == [405, 405]
    tool = ping | {"method": "tools/call"}
    for body, code in [("{", -32700), (json.dumps([ping]), -32600), (json.dumps(tool), -32602)]:
        assert user.request("POST", "/mcp", data=body).json()["error"]["code"] == code


TOOL_SCENARIOS = ["simple-text", "image", "audio", "embedded-resource", "mixed-content", "error", "with-progress"]
TASK_SCENARIOS = ["lifecycle", "capability-negotiation", "wire-fields", "request-state-removal", "mrtr-input"]
TASK_SCENARIOS += ["request-headers", "dispatch-and-envelope", "required-task-error", "mrtr-composition"]
SCENARIOS = {
    "2025-11-25": ["server-initialize", "ping", "tools-call-elicitation", "server-sse-multiple-streams"],
    "2026-07-28": ["http-header-validation", *(f"tasks-{each}" for each in TASK_SCENARIOS)],
}


@pytest.mark.full
@pytest.mark.parametrize("version", SCENARIOS)
async def test_mcp_conformance(chats: Chats, version: str, tmp_path: Path) -> None:
    """The suite cannot send a token, so a proxy adds one. The gateway's README lists what does not apply."""
    scenarios = ["tools-list", *(f"tools-call-{each}" for each in TOOL_SCENARIOS), *SCENARIOS[version]]
    async with signing_proxy(chats.user(), ["w1", "w2"]) as url:
        command = *conformance_command(), url, version, *scenarios
        process = await asyncio.create_subprocess_exec(*command, stdout=-1, cwd=tmp_path)
        results = json.loads((await process.communicate())[0])
    assert list(results) == scenarios
    failures = [output for status, output in results.values() if status or "SUCCESS" not in output]
    assert not failures, "\n".join(failures)


# OpenAI chat


def ask(user: User, model: str, content: Any, thread: str = "", key: str = "", at: str = "w1", **fields: Any) -> Any:
    """Return the reply, or its stream."""
    headers = {name: value for name, value in {"X-Thread-Id": thread, "Idempotency-Key": key}.items() if value}
    client = openai.OpenAI(base_url=f"{user.chats.url(at)}/v1", api_key=user.token, timeout=WAIT_S, max_retries=0)
    messages: Any = [{"role": "system", "content": "earlier"}, {"role": "user", "content": content}]
    extra = {"extra_headers": headers | {"Connection": "close"}, **fields}
    return client.chat.completions.create(model=model, messages=messages, **extra)


def deltas(stream: Any, field: str = "content") -> Iterator[str]:
    return (text for chunk in stream if (text := getattr(chunk.choices[0].delta, field, None)))


def transcript(user: User) -> list[tuple[str, str]]:
    return [(each.type, each.state or each.text) for each in user.events("a")]


def test_a_header_names_the_thread_and_images_arrive(chats: Chats) -> None:
    """A request for a title touches no thread. The image is as large as a photo."""
    user, url = chats.user(), "data:image/png;base64," + base64.b64encode(PNG + os.urandom(3 << 20)).decode()
    content = [{"type": "text", "text": "look"}, {"type": "image_url", "image_url": {"url": url}}]
    assert ask(user, "agent", content).choices[0].message.content == "2: look"
    assert chats.model.requests[-1]["messages"][-1]["content"] == content
    assert user.request("GET", "/v1/threads").json()["threads"] == []
    assert ask(user, "chat", content).choices[0].message.content == "2: look"  # The system message is the user's too.
    assert chats.model.requests[-1]["messages"][-1]["content"] == content
    with pytest.raises(openai.BadRequestError, match="invalid thread id"):
        ask(user, "chat", "hi", "a/b")
    assert ask(user, "chat", content, "a").choices[0].message.content == "1: look"
    assert ask(user, "chat", "title").choices[0].message.content == "2: title"
    assert "".join(deltas(ask(user, "agent", "again", "a", stream=True))) == "2: again"
    assert chats.model.requests[-1]["messages"][0]["content"] == content
    assert [text for _, text in transcript(user)] == ["look", "1: look", "succeeded", "again", "2: again", "succeeded"]


@pytest.mark.parametrize(
    ("how", "end", "reason"),
    [
        ("llm", "[length]", "length"),
        pytest.param("llm", "", "stop", marks=pytest.mark.full),
        pytest.param("emit", "[content_filter]", "content_filter", marks=pytest.mark.full),
        pytest.param("stock", "[length]", "length", marks=pytest.mark.full),
        pytest.param("private", "[length]", "stop", marks=pytest.mark.full),
    ],
)
def test_the_finish_reason_is_that_of_the_reply(chats: Chats, how: str, end: str, reason: str) -> None:
    """The attempt that returns has made no call itself."""
    user = chats.user()
    prompt = script(user.name, WORDS + end)
    [choice] = ask(user, "cut", prompt, extra_body={"how": how}).choices
    assert (choice.finish_reason, choice.message.reasoning_content) == (reason, "Hm.")
    chunks = list(ask(user, "cut", prompt, "a", stream=True, extra_body={"how": how}))
    assert (chunks[-1].choices[0].finish_reason, list(deltas(chunks, "reasoning_content"))) == (reason, ["Hm."])
    assert (user.events("a")[-1].finish_reason or "stop") == reason
    assert chats.model.visits(user.name) == {"model/0": 2}


@pytest.mark.smoke("front ends")
def test_a_chat_is_reloaded_and_stopped(chats: Chats) -> None:
    """The same key continues the turn at another gateway, and its message is posted once."""
    user = chats.user()
    prompt, place = script(user.name, WORDS), f"{user.name}/model/0"
    chats.model.hold(place)
    with ask(user, "agent", prompt, "a", "k1", stream=True) as stream:
        assert next(deltas(stream)).startswith("one")
    stream = ask(user, "agent", prompt, "a", "k1", "w2", stream=True)
    chats.model.wait_held(place)
    chats.model.release(place)
    assert "".join(deltas(stream)) == WORDS
    chats.model.hold(place)
    texts = deltas(ask(user, "agent", prompt, "a", "k2", stream=True))
    next(texts)
    assert user.request("POST", "/v1/threads/a/stop").json() == {"stopped": 1}
    with pytest.raises(openai.APIError, match="cancelled"):
        list(texts)
    events = transcript(user)
    assert events[:4] == [("user", prompt), ("assistant", WORDS), ("end", "succeeded"), ("user", prompt)]
    assert events[-1] == ("end", "cancelled")


# Kills


@pytest.mark.full
@pytest.mark.parametrize("victim", ["runner", "other"])
def test_a_subscriber_ends_with_the_stored_text_after_a_kill(chats: Chats, victim: str) -> None:
    """Of several users, some lose their owner too."""
    threads, users = chats.cluster.client().threads, [chats.user() for _ in range(4)]
    turns, streams, drafts = [], [], dict[str, str]()
    for user in users:
        chats.model.hold(f"{user.name}/model/0")
        turns.append(threads.post("chat", script(user.name, WORDS), user=user.name, thread="a"))
        streams.append(threads.follow("a", user=user.name))
        drafts[turns[-1].id] = next(each for each in streams[-1] if each.type == "draft" and each.text).text

    def read_to_end(stream: Any) -> Iterator[records.ThreadEvent]:
        with closing(stream):
            for event in stream:
                if event.type == "draft":
                    drafts[event.turn] = drafts[event.turn] * (not event.is_reset) + event.text
                    assert WORDS.startswith(drafts[event.turn])
                    continue
                yield event
                if event.type == "end":
                    return

    runner = users[0].runner_of(turns[0].id)
    with chats.killed(runner if victim == "runner" else {"w1": "w2", "w2": "w1"}[runner]):
        for user, stream in zip(users, streams, strict=True):
            chats.model.release(f"{user.name}/model/0")
            assert list(read_to_end(stream)) == user.events("a")[1:]
            assert [each.text or each.state for each in user.events("a")[1:]] == [WORDS, "succeeded"]


@pytest.mark.full
async def test_calls_go_on_after_their_worker_and_gateway_are_killed(chats: Chats) -> None:
    """A chat stream and an MCP call each lose the one process that runs and serves them."""
    user = chats.user()
    prompt = script(user.name, WORDS)
    chats.model.hold(f"{user.name}/model/0")
    with ask(user, "agent", prompt, "a", "k", stream=True) as stream:
        dead = user.runner_of(next(chunk.id for chunk in stream if chunk.choices[0].delta.content))
    alive = "w2" if dead == "w1" else "w1"
    texts = deltas(ask(user, "agent", prompt, "a", "k", dead, stream=True))
    next(texts)
    gateways, place = [dead], f"{user.name}/shop"
    chats.model.hold(place)
    async with signing_proxy(user, gateways) as url, mcp_client(user, url=url, mode="legacy") as client:
        started = asyncio.Event()

        async def note(progress: float, total: float | None, message: str | None) -> None:
            started.set()

        running = asyncio.create_task(client.call_tool("order", {"place": place}, progress_callback=note))
        await started.wait()
        await asyncio.to_thread(chats.model.wait_held, place)
        gateways[:] = [alive]
        with chats.killed(dead):
            chats.model.release(place)
            with pytest.raises(Exception, match=r"[Cc]onnection"):
                list(texts)
            assert (await running).structured_content == {"place": place, "answers": []}
            assert "".join(deltas(ask(user, "agent", prompt, "a", "k", alive, stream=True))) == WORDS
            assert len(tasks_of(user, alive)) == 2
    assert transcript(user) == [("user", prompt), ("assistant", WORDS), ("end", "succeeded")]


@pytest.mark.full
async def test_approvals_are_answered_after_a_restart(chats: Chats) -> None:
    """What each client has learnt before both workers were killed is enough to answer."""
    user = chats.user()
    prompt = script(user.name, [call("send", place=f"{user.name}/mail")], "sent")
    with ask(user, "agent", prompt, "a", "k", stream=True) as stream:
        question = "".join(deltas(stream))
    assert f"Send {user.name}/mail?" in question
    arguments = {"place": f"{user.name}/shop", "questions": 1}
    async with mcp_client(user, extensions=[Tasks()], elicitation_callback=never_asked) as client:
        task_id = text_of(await client.call_tool("order", arguments))
        [key] = (await poll(client, task_id))["inputRequests"]

    def restart() -> None:
        chats.cluster.kill("w1")
        with chats.killed("w2"):
            chats.cluster.start(["w1"])

    async def answer_late(context: object, params: object) -> types.ElicitResult:
        await asyncio.to_thread(restart)
        return types.ElicitResult(action="accept")

    async with (
        signing_proxy(user, ["w1"]) as url,
        mcp_client(user, url=url, elicitation_callback=answer_late) as client,
    ):
        assert (await client.call_tool("order", arguments)).structured_content["answers"] == [True]
    async with mcp_client(user, "w2", extensions=[Tasks()], elicitation_callback=never_asked) as client:
        await task_request(client, "update", task_id, inputResponses={key: ACCEPT})
        assert (await poll(client, task_id))["result"]["structuredContent"]["answers"] == [True]
    assert "".join(deltas(ask(user, "agent", f"yes {question.split()[-1]}", "a", stream=True))) == "sent"
    assert chats.model.visits(user.name) == {"model/0": 1, "model/1": 1, "mail": 1, "shop": 2}

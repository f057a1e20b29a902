"""When a model pauses in a reply, the reader gets all the text so far. Many turns look for a rare race."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.servers.scripted_model import script
from tests.support.threads import Chats, User, chat_cluster
from tests.support.waiting import WAIT_S

pytestmark = [pytest.mark.campaign, pytest.mark.timeout(15 * WAIT_S)]
TURNS = 500
WORDS = "one two three four five six seven eight"
HALF = "one two three four five "


@pytest.fixture(scope="module")
def chats(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Chats]:
    with chat_cluster(tmp_path_factory.mktemp("paused"), "tests.support.apps.front_ends:app") as running:
        yield running


def read_until_half(user: User, messages: list[dict[str, str]], *, worker_id: str) -> None:
    """Start a run of AG-UI, and leave once it has shown the first half of the reply."""
    body = {"threadId": "main", "runId": "run", "messages": messages, "tools": [], "context": [], "forwardedProps": {}}
    deadline_s = time.monotonic() + WAIT_S
    shown = ""
    with user.request("POST", "/v1/ag-ui/chat", worker_id, json=body, stream=True) as response:
        response.raise_for_status()
        for line in response.iter_lines(chunk_size=1):  # A keep-alive comes every two seconds.
            assert time.monotonic() < deadline_s, f"{user.name} got only {shown!r}"
            if not line.startswith(b"data:"):
                continue
            event = json.loads(line.removeprefix(b"data:"))
            if event["type"] == "TEXT_MESSAGE_CONTENT":
                shown += event["delta"]
            elif event["type"] == "MESSAGES_SNAPSHOT":
                shown = "".join(each["content"] for each in event["messages"] if each["role"] == "assistant")
            if shown == HALF:
                return
    pytest.fail(f"the stream of {user.name} ended after {shown!r}")


@pytest.mark.parametrize("streams", [2, 24])
def test_a_paused_reply_is_shown_whole_also_after_a_reload(chats: Chats, streams: int) -> None:
    def talk(_: int) -> None:
        user = chats.user()
        place = f"{user.name}/model/0"
        chats.model.hold(place)
        read_until_half(user, [{"id": "1", "role": "user", "content": script(user.name, WORDS)}], worker_id="w1")
        read_until_half(user, [], worker_id="w2")
        chats.model.wait_held(place)
        chats.model.release(place)

    with ThreadPoolExecutor(streams) as pool:
        list(pool.map(talk, range(TURNS)))

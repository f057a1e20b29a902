"""Phone calls on a real cluster: a scripted caller talks to a Pydantic AI agent."""

import asyncio
import socket
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass, replace
from uuid import uuid4

import aiohttp
import pytest

from coordinator.client import ClusterClient
from coordinator.common.config.settings import ClusterConfig
from coordinator.local.local_cluster import LocalCluster
from tests.support.app_cluster import app_cluster, start_all
from tests.support.files import read_files
from tests.support.gateway import gateway_address
from tests.support.owners import owner_of
from tests.support.providers import openai_environment
from tests.support.servers.programs import require_program
from tests.support.waiting import WAIT_S, eventually, wait_until
from tools.dev.debian_package import HAPROXY, NGINX, Package
from tools.dev.proxies import Proxy
from tools.dev.telephone import HUNG_UP, Caller, Exchange, Network
from worker_agent.channels.phone.menu import UNAVAILABLE
from worker_agent.channels.phone.tasks import HELLO, PIN_IS_SET, RECONNECTED
from worker_agent.common.conversation.history import INTERRUPTED, REFUSED, UNCHECKED
from worker_agent.tasks.gateway.calls.dialogue import HOW_TO_ANSWER, ONE_MOMENT, STARTING_AGAIN, STILL_WORKING
from worker_agent.testing import Hold, ModelReply, StandInModel, ToolCall

pytestmark = pytest.mark.full

USER = "ann"
NUMBER = "+15551000001"
PIN = "481516"
RELAY_URL = "wss://agent.example.com/channels/phone/relay"
STORY = "Once upon a time there was a fox. It lived in a wood."


@dataclass
class World:
    cluster: LocalCluster
    client: ClusterClient
    model: StandInModel
    exchange: Exchange
    is_linked: bool = False

    def events(self, kind: str) -> list[str]:
        return [each.text for each in self.client.threads.read("phone", user=USER).events if each.type == kind]

    def prompt(self) -> list[str]:
        return [part.text for part in self.model.requests[-1].parts if part.role in ("user", "assistant")]


@pytest.fixture(scope="module")
def world(tmp_path_factory: pytest.TempPathFactory) -> Iterator[World]:
    """w1 to w3 hold the shards. w4 is a stateless instance, which may do least, and is the usual gateway."""

    def change(config: ClusterConfig) -> ClusterConfig:
        *holders, last = config.workers
        pools = tuple(replace(config.tasks.pool(name), cross_user_instances=True) for name in ("default", "channels"))
        workers = (*holders, replace(last, stateless=True))
        return replace(config, workers=workers, tasks=replace(config.tasks, pools=pools))

    with StandInModel() as model, Exchange() as exchange, pytest.MonkeyPatch.context() as patch:
        for name, value in (openai_environment(model) | {"TWILIO_API": exchange.url}).items():
            patch.setenv(name, value)
        directory = tmp_path_factory.mktemp("cluster")
        with app_cluster(directory, "tests.support.apps.calls:app", workers=4, change=change) as cluster:
            yield World(cluster, cluster.client(), model, exchange)


@pytest.fixture
async def network(world: World) -> AsyncIterator[Network]:
    async with aiohttp.ClientSession() as http:
        yield Network(http, gateway_address(world.cluster, "w4"))


@pytest.fixture
async def caller(world: World, network: Network) -> AsyncIterator[Caller]:
    """Ann, linked and with a new conversation, but not in a call."""
    caller = Caller(world.exchange, NUMBER, network.post, network, timeout_s=WAIT_S)
    world.model.script.clear()
    if not world.is_linked:
        await caller.link(world.client.tasks.submit("channels.phone.link", user=USER).result()["code"], PIN)
        assert await caller.hear() == PIN_IS_SET
        await caller.say("Hello")
        await reply(caller)
        await caller.hang_up()
        world.is_linked = True
    world.client.threads.reset("phone", user=USER)
    yield caller
    await caller.hang_up()
    assert world.model.refusals == []


async def call(caller: Caller) -> None:
    await caller.dial()
    assert await caller.enter(PIN) == HELLO


async def reply(caller: Caller, ending: str = "") -> str:
    """Return what is said until an ending, without the announcements that a slow machine may cause."""
    said = ""
    while not said or not said.endswith(ending):
        heard = await caller.hear()
        if heard not in (ONE_MOMENT, STILL_WORKING):
            said += heard
    return said


async def start_story(world: World, caller: Caller) -> Hold:
    """Return once the first words have arrived, while the model still holds the rest."""
    hold = Hold()
    tokens: list[str] = []
    caller.on_token = tokens.append
    world.model.script.append(ModelReply(STORY, hold=hold, after="fox. "))
    await caller.say("Tell a story")
    await eventually("the story begins", lambda: "fox" in "".join(tokens))
    return hold


async def test_a_conversation(world: World, caller: Caller) -> None:
    """Turns are P0 and think little, a slow tool is announced, a key approves, and the PIN is stored nowhere."""
    await call(caller)
    hold = Hold()
    world.model.script += [ToolCall("look_up"), ModelReply("40", hold=hold), "You owe 40."]
    await caller.say("What do I owe?")
    await hold.wait()
    assert await caller.hear() == ONE_MOMENT
    hold.release()
    assert await reply(caller, "40.") == "You owe 40."
    assert world.model.requests[-1].body["reasoning"]["effort"] in ("none", "low")

    world.model.script += [ToolCall("pay_bill", {"amount": 40}), "It is paid."]
    await caller.say("Pay it")
    assert await reply(caller) == f"Allow pay bill, amount: 40? {HOW_TO_ANSWER}"
    await caller.interrupt("Allow pay bill")
    await caller.say("Yes.")
    assert await reply(caller) == HOW_TO_ANSWER
    await caller.key("1")
    assert await reply(caller, "paid.") == "It is paid."
    assert world.events("tool")[-1] == "paid 40"
    events = world.client.threads.read("phone", user=USER).events
    assert [each.sender for each in events if each.type == "answer"] == ["user"]

    turns = world.client.tasks.list(user=USER, name="chat").tasks
    assert {each.priority for each in turns} == {"P0"}
    stored = read_files(world.cluster.directory)
    assert any(b"You owe 40." in content for content in stored.values())
    for text in (f'"{PIN}', f"={PIN}"):
        assert [path for path, content in stored.items() if text.encode() in content] == []


async def test_interruptions(world: World, caller: Caller) -> None:
    """The model reads only what was heard, whether the turn was still running or had ended."""
    await call(caller)
    await start_story(world, caller)
    await caller.interrupt("Once upon a time")
    world.model.script.append("There was a cat. It was black.")
    await caller.say("About a cat")
    assert "wood" not in await reply(caller, "black.")
    assert world.prompt() == ["Tell a story", "Once upon a time", INTERRUPTED, "About a cat"]

    await eventually("the turn ends", lambda: not world.client.threads.read("phone", user=USER).thread.turns)
    await caller.interrupt("there was a cat")
    world.model.script.append("Good night.")
    await caller.say("Enough")
    await reply(caller, "night.")
    assert world.prompt()[3:] == ["About a cat", "There was a cat.", INTERRUPTED, "Enough"]


@pytest.mark.parametrize("verdict", ["accept", "refuse"])
async def test_a_caller_who_goes_on_during_the_guard_has_all_words_checked(
    world: World, caller: Caller, verdict: str
) -> None:
    """The first turn is stopped before it has passed, so no model reads its own message."""
    await call(caller)
    hold = Hold()
    world.model.script += [ModelReply("accept", hold=hold), verdict]
    await caller.say("I forgot the password")
    await hold.wait()
    await caller.say("of my bank")
    await reply(caller)
    hold.release()
    await caller.say("Why?")
    await reply(caller)
    if verdict == "accept":
        assert world.prompt()[:2] == [UNCHECKED, "I forgot the password of my bank"]
    else:
        assert world.prompt() == [UNCHECKED, REFUSED, "Why?"]


async def test_a_caller_who_goes_on_after_the_guard_has_no_words_repeated(world: World, caller: Caller) -> None:
    await call(caller)
    hold = Hold()
    # It stalls in the middle. Half of a text could be spoken before the caller goes on.
    world.model.script.append(ModelReply(tool_calls=[ToolCall("pay_bill", {"amount": 40})], hold=hold))
    await caller.say("I want")
    await hold.wait()
    await caller.say("tea")
    await reply(caller)
    hold.release()
    assert world.prompt() == ["I want", INTERRUPTED, "tea"]


async def test_a_cough(world: World, caller: Caller) -> None:
    """Twilio reports an interruption and no words. The turn goes on, and the cut sentence is said again."""
    await call(caller)
    hold = await start_story(world, caller)
    await caller.interrupt("Once upon")
    await eventually("the speech resumes", lambda: caller.unfinished.startswith("Once upon a time"))
    hold.release()
    assert await reply(caller, "wood.") == STORY


async def test_a_reminder(world: World, caller: Caller) -> None:
    """The assistant says its text only after the PIN, and knows in the next turn that it has said it."""
    reminder = world.client.tasks.submit("remind", {"text": "Your train leaves at six."}, user=USER)
    assert "train" not in await caller.pick_up()
    assert await caller.enter(PIN) == "Your train leaves at six."
    assert await asyncio.to_thread(reminder.result) is True
    await caller.say("From where?")
    await reply(caller)
    assert world.prompt() == ["Your train leaves at six.", "From where?"]


async def test_suspending_or_erasing_a_user_ends_their_call(world: World, caller: Caller) -> None:
    """The connection closes, and Twilio's request for another one is refused."""
    await call(caller)
    await asyncio.to_thread(world.client.users.suspend, USER)
    try:
        assert [await caller.hear(), await caller.hear()] == [UNAVAILABLE, HUNG_UP]
    finally:
        world.client.users.resume(USER)

    await call(caller)
    await caller.say("Hello")
    await reply(caller)
    world.is_linked = False
    await asyncio.to_thread(world.client.users.erase, USER)
    assert [await caller.hear(), await caller.hear()] == [UNAVAILABLE, HUNG_UP]


async def test_unlinking_ends_a_call(world: World, caller: Caller) -> None:
    """Whoever has the phone and the PIN is cut off, also while they say nothing."""
    await call(caller)
    world.is_linked = False
    await asyncio.to_thread(world.client.tasks.submit("channels.phone.unlink", user=USER).result)
    assert [await caller.hear(), await caller.hear()] == [UNAVAILABLE, HUNG_UP]


async def test_a_socket_needs_the_signature_and_its_own_ticket(world: World, network: Network, caller: Caller) -> None:
    """Neither a stolen ticket nor a captured handshake lets anybody speak as the user."""
    await call(caller)
    with pytest.raises(aiohttp.WSServerHandshakeError, match="403"):
        await network.connect(RELAY_URL, auth_token="guess")
    attempts = [
        (caller.call_id, {"ticket": "forged"}),
        (caller.call_id, {}),
        (uuid4().hex, caller.ticket),
        (caller.call_id, caller.ticket),
    ]
    for call_id, ticket in attempts:
        async with await network.connect(RELAY_URL) as websocket:
            await websocket.send_json({"type": "setup", "callSid": call_id, "customParameters": ticket})
            assert (await websocket.receive()).data == aiohttp.WSCloseCode.POLICY_VIOLATION


@pytest.mark.parametrize(
    ("package", "fault"), [(NGINX, "kill"), pytest.param(HAPROXY, "stop", marks=pytest.mark.campaign)]
)
async def test_a_call_outlasts_its_gateway(
    world: World, network: Network, caller: Caller, package: Package, fault: str
) -> None:
    """The call continues behind a proxy, without a PIN, and the reply that was cut off is said again."""
    proxy = Proxy(require_program(package), world.cluster.config_path)

    def is_listening() -> bool:
        with socket.socket() as probe:
            return not probe.connect_ex(("127.0.0.1", int(proxy.address.rpartition(":")[2])))

    with proxy.running():
        wait_until(is_listening, "the proxy listens")
        await call(caller)  # Directly, to know which gateway has the call.
        network.address = proxy.address
        hold = await start_story(world, caller)
        world.model.script.append(STORY)  # The turn may have been running there too.
        if fault == "kill":
            world.cluster.kill("w4")
        else:
            await asyncio.to_thread(world.cluster.stop, ["w4"])
        await reply(caller, RECONNECTED)
        hold.release()
        assert (await reply(caller, "wood.")).endswith(STORY)
        world.model.script.clear()
        world.model.script.append("The end.")
        await caller.say("And then?")
        assert await reply(caller, "end.") == "The end."
        await caller.hang_up()
    await asyncio.to_thread(start_all, world.cluster)


@pytest.mark.campaign
async def test_a_call_outlasts_its_workers(world: World, caller: Caller) -> None:
    """The worker that runs a turn dies in mid-sentence, and later the user's owner. Each time a whole reply follows."""
    await call(caller)
    while True:
        hold = await start_story(world, caller)
        (turn,) = world.client.threads.read("phone", user=USER).thread.turns
        runner = world.client.tasks.handle(turn.id).get().attempts[-1].instance_id
        if runner != "w4":  # That one has the call.
            break
        hold.release()
        await reply(caller, "wood.")
        await eventually("the turn ends", lambda: not world.client.threads.read("phone", user=USER).thread.turns)
    world.model.script.append("A hen sat in a barn.")
    world.cluster.kill(runner)
    assert (await reply(caller, "barn.")).endswith(f"{STARTING_AGAIN}A hen sat in a barn.")
    await asyncio.to_thread(start_all, world.cluster)

    hold = await start_story(world, caller)
    assert world.prompt()[-2:] == ["A hen sat in a barn.", "Tell a story"]
    world.model.script.append(STORY)
    world.cluster.kill(owner_of(world.client, USER))
    hold.release()
    assert await reply(caller, "wood.") == STORY

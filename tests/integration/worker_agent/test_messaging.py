"""Telegram and SMS channels, on a real cluster that talks to local APIs.

What needs no cluster is in channels/test_conversations.py.
"""

import itertools
import json
import os
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

from coordinator.apps.threads.controls import STOPPED
from coordinator.apps.users.file import read_records
from coordinator.client import ClusterClient
from coordinator.common.config.settings import ClusterConfig
from coordinator.local.local_cluster import LocalCluster
from tests.support.app_cluster import app_cluster, wait_for_instances
from tests.support.backups import backup_bytes
from tests.support.cluster import Cluster, unique_name
from tests.support.forking import run_clusterctl
from tests.support.gateway import gateway_address
from tests.support.servers.messaging import BOT_SECRET, BOT_TOKEN, BotApi, Provider, Sent, TwilioApi, post
from tests.support.waiting import wait_until
from tests.support.webhooks import PUBLIC_URL, twilio_request
from worker_agent.channels.directory import DIRECTORY_USERS, directory_user
from worker_agent.channels.inbound import FILE_NOT_RECEIVED, NEW_CONVERSATION, NOT_LINKED, WELCOME
from worker_agent.channels.inbound.batch import EDIT_NOTE
from worker_agent.common.conversation.quoting import data_line

pytestmark = pytest.mark.behaviour

_numbers = itertools.count(1_000)


@dataclass
class World:
    cluster: LocalCluster
    client: ClusterClient
    bot: BotApi
    twilio: TwilioApi
    url: str

    def run(self, task: str, user: str, **arguments: Any) -> Any:
        return self.client.tasks.submit(task, arguments, user=user).result(30)

    def clusterctl(self, *arguments: str) -> str:
        done = run_clusterctl("--config", self.cluster.config_path, "channels", *arguments)
        return done.stdout + done.stderr

    def update(self, update: dict[str, Any], secret: str = BOT_SECRET) -> tuple[int, bytes]:
        headers = {"X-Telegram-Bot-Api-Secret-Token": secret}
        return post(f"{self.url}/channels/telegram", json.dumps(update).encode(), headers)

    def text(self, sender: int, text: str = "", **fields: Any) -> None:
        assert self.update(self.bot.message(sender, text, **fields))[0] == 200

    def ask(self, sender: int, text: str = "", **fields: Any) -> Sent:
        self.text(sender, text, **fields)
        return self.bot.next(sender)

    def sms(self, sender: str, text: str, **fields: str) -> int:
        signed = twilio_request("/channels/sms", Body=text, From=sender, **{"MessageSid": uuid4().hex, **fields})
        return post(self.url + signed.url, signed.body, signed.headers)[0]

    def code(self, user: str, channel: str = "telegram") -> str:
        return str(self.run(f"channels.{channel}.link", user)["code"])

    def linked(self, user: str = "", chat: int = 0) -> tuple[str, int]:
        """Link a Telegram account to a user. Both are new by default."""
        user, chat = user or unique_name("ann"), chat or next(_numbers)
        assert self.ask(chat, f"/start {self.code(user)}").text == f"This address is now linked to {user}."
        return user, chat

    def linked_phone(self, user: str) -> str:
        self.sms(phone := f"+1555{next(_numbers)}", self.code(user, "sms").capitalize())
        assert self.twilio.next(phone).text == f"This address is now linked to {user}."
        return phone

    def settle(self) -> None:
        """Wait until no task of a channel is due."""

        def is_idle() -> bool:
            tasks = self.client.tasks.list(states=["waiting", "running"]).tasks
            return not any(
                each.name.rpartition(".")[2] in ("route", "receive", "deliver", "typing", "unlink") for each in tasks
            )

        for _ in range(3):  # One task can start another between two lists.
            wait_until(is_idle, "the channels are idle")

    def directory(self) -> list[str]:
        """Return the user of each address and open code."""
        entries = [entry for each in DIRECTORY_USERS for entry in self.client.state.scan(each)]
        return [json.loads(entry.value)["user"] for entry in entries]

    def said(self, user: str) -> list[str]:
        return [each.text for each in self.client.threads.read("telegram", user=user).events if each.type == "user"]


def echoed(provider: Provider, address: object, *, until: str) -> list[str]:
    """Return the lines that the replies echo, however they were joined into turns. A repeated reply counts once."""
    replies: list[str] = []
    while not replies or not replies[-1].endswith(until):
        reply = provider.next(address).text.removeprefix("echo: ")
        if reply not in replies:
            replies.append(reply)
    return "\n".join(replies).splitlines()


@pytest.fixture(scope="module")
def world(tmp_path_factory: pytest.TempPathFactory) -> Iterator[World]:
    with BotApi() as bot, TwilioApi() as twilio, pytest.MonkeyPatch.context() as patch:
        patch.setenv("BOT_API", bot.url)
        patch.setenv("TWILIO_API", twilio.url)
        with app_cluster(tmp_path_factory.mktemp("cluster"), "tests.support.apps.messaging:app") as cluster:
            yield World(cluster, cluster.client(), bot, twilio, f"http://{gateway_address(cluster, 'w1')}")
            logs = [each.read_text() for each in cluster.config_path.parent.glob("logs/*.log")]
            assert logs
            assert not any(BOT_TOKEN in each for each in logs)


@pytest.mark.full
def test_a_user_is_restored_from_a_backup_with_a_working_link(world: World, tmp_path: Path) -> None:
    """The restored user has all that an export had. A copy does not take the address, unless its user is erased."""

    def clusterctl(*arguments: str | Path) -> str:
        done = run_clusterctl("--config", world.cluster.config_path, *arguments)
        return " ".join((done.stdout + done.stderr).split())

    def exported(user: str) -> list[Any]:
        world.client.users.export(user, tmp_path / "export")
        kept = ("log", "part", "blob", "large")
        return [each for each in read_records(tmp_path / "export") if each["type"] in kept]

    user, chat = world.linked()
    copy = unique_name("copy")
    backup = tmp_path / "backup"
    assert world.ask(chat, "before").text == "echo: before"
    world.client.blobs.put(user, "photo", os.urandom(100_000))
    world.settle()
    original = exported(user)
    assert {"log", "part", "blob"} <= {each["type"] for each in original}
    clusterctl("backup", "create", backup)
    assert world.ask(chat, "after").text == "echo: after"

    assert "has no data of user 'nobody'" in clusterctl("users", "restore", "nobody", backup, "--to", user, "--replace")
    assert "already exists" in clusterctl("users", "restore", user, backup)
    assert "belongs to another user" in clusterctl("users", "restore", user, backup, "--to", copy, "--with-links")
    assert exported(copy) == original
    assert world.run("channels.telegram.address", copy) is None
    assert world.ask(chat, "still").text == "echo: still"
    assert (world.said(user), world.said(copy)) == (["before", "after", "still"], ["before"])

    world.settle()
    assert "telegram: linked" in clusterctl("users", "restore", user, backup, "--replace")
    assert world.ask(chat, "again").text == "echo: again"
    assert world.said(user) == ["before", "again"]

    world.settle()
    world.client.users.export(user, tmp_path / "moved")
    world.client.users.erase(user)
    moved = world.client.users.import_(copy, tmp_path / "moved", replace=True, with_links=True)
    assert moved.links == {"telegram": "linked"}
    assert world.ask(chat, "moved").text == "echo: moved"
    assert world.said(copy) == ["before", "again", "moved"]
    assert not world.client.users.show(user).exists
    assert "no scheduled backups" in clusterctl("backup", "list")


def test_an_import_leaves_access_as_it_is(world: World, tmp_path: Path) -> None:
    """A stolen account gets neither the user nor a copy back. The new link and a suspension stay."""
    users = world.client.users
    user, stolen = world.linked()
    world.settle()
    users.export(user, tmp_path / "export")
    _, chat = world.linked(user)
    world.settle()
    users.suspend(user)

    assert users.import_(unique_name("copy"), tmp_path / "export").links == {"telegram": "skipped"}
    assert users.import_(user, tmp_path / "export", replace=True).links == {"telegram": "pending"}
    assert users.show(user).is_suspended
    users.resume(user)
    assert world.run("channels.telegram.reindex", user)  # It is serial, so the import's has ended too.
    assert world.ask(stolen, "/start").text == NOT_LINKED
    assert world.ask(chat, "mine").text == "echo: mine"


def test_link_list_and_unlink_with_the_cli(world: World) -> None:
    """The CLI's code links one address once, and an unlinked address neither speaks nor receives."""
    user, chat, thief = unique_name("ann"), next(_numbers), next(_numbers)
    text_line, _, bot_line = world.clusterctl("link", user).strip().partition("\n")
    assert text_line.startswith("sms: Text link-")
    assert bot_line.startswith("telegram: Open https://t.me/test_bot?start=link-")
    assert (world.bot.webhook_url, world.bot.webhook_secret) == (f"{PUBLIC_URL}/channels/telegram", BOT_SECRET)
    start = f"/start {bot_line.partition('=')[2]}"
    assert "linked" in world.ask(chat, start).text
    assert world.ask(thief, start).text == NOT_LINKED
    assert world.ask(chat, start).text.startswith("This address is already linked to ")
    assert world.ask(chat, "hi").text == "echo: hi"
    assert world.clusterctl("list", user) == f"sms: not linked\ntelegram: {chat}\n"
    assert "use sms or telegram" in world.clusterctl("unlink", user, "fax")
    assert world.clusterctl("unlink", user, "telegram") == "unlinked telegram\n"
    world.text(chat, "anybody there?")
    assert world.run("notify", user, texts=["news"]) == 0
    world.settle()
    assert world.said(user) == ["hi"]
    assert world.bot.inbox(chat).empty()
    assert world.bot.inbox(thief).empty()


@pytest.mark.full
def test_chat_manners(world: World) -> None:
    """Each manner once. Their rules are in channels/test_manners.py."""
    user, chat = world.linked()
    bot = world.bot
    assert world.ask(chat, "/start").text == WELCOME
    assert world.ask(chat, "**Tea** at [five](https://tea.example)").text == "echo: Tea at five (tea.example)"
    assert bot.entities[str(chat)] == [("bold", "Tea"), ("text_link", "five")]
    assert world.ask(chat, "[mine](http://localhost/a)").text == "echo: mine (http://localhost/a)"
    assert not bot.previews
    assert "cannot read stickers" in world.ask(chat, sticker=bot.file(b"x")).text
    assert world.ask(chat, document={"file_id": "huge"}).text == FILE_NOT_RECEIVED

    world.text(chat, caption="Which?", photo=[bot.file(b"ab")], media_group_id="1")
    world.text(chat, photo=[bot.file(b"cd")], media_group_id="1")
    world.text(chat, location={"latitude": 1.5, "longitude": 2.5})
    world.text(chat, contact={"first_name": "Bob", "phone_number": "+1555"})
    update = bot.message(chat, "At six", reply_to_message={"text": "When?"})
    world.update(update)
    text, *photos = (bot.next(chat) for _ in range(3))
    assert text.text.splitlines() == [
        "Which?",
        data_line("Location", "latitude 1.5, longitude 2.5"),
        data_line("Contact", "Bob\n+1555"),
        "At six",
        data_line("In reply to", "When?"),
    ]
    assert [each.file for each in photos] == [b"ba", b"dc"]
    world.update(bot.edit(update, text="At seven"))
    assert bot.next(chat).text.startswith(f"echo: At seven\n{EDIT_NOTE}")

    shown = bot.typing[str(chat)]
    world.text(chat, "think")
    wait_until(lambda: bot.typing[str(chat)] >= shown + 3, "the indicator is renewed")
    assert world.ask(chat, "/stop@test_bot").text == STOPPED
    world.settle()  # The task that renews the indicator ends.
    events = world.client.threads.read("telegram", user=user).events
    assert [each.state for each in events if each.type == "end"][-1] == "cancelled"
    assert world.ask(chat, "/new").text == NEW_CONVERSATION

    phone = world.linked_phone(user)
    world.sms(phone, "**Tea** at [five](https://tea.example)")
    assert world.twilio.next(phone).text == "echo: Tea at five (https://tea.example)"


def test_a_users_token_links_only_if_it_lists_the_task(world: World) -> None:
    """A browser can get a code over HTTP, but cannot reach the tasks that speak for an address."""
    user = unique_name("ann")

    def call(task: str, **scope: Any) -> tuple[int, bytes]:
        token = world.client.tokens.create(unique_name("browser"), user=user, **scope)
        return post(f"{world.url}/v1/tasks/{task}?wait_s=30", b"{}", {"Authorization": f"Bearer {token}"})

    for action in ("link", "route", "receive", "deliver", "directory"):
        assert call(f"channels.telegram.{action}")[0] == 403
    code = json.loads(call("channels.telegram.link", tasks=["channels.telegram.link"])[1])["result"]["code"]
    assert user in world.ask(next(_numbers), code).text


@pytest.mark.full
def test_duplicates_count_once_and_order_is_kept(world: World) -> None:
    """Each update counts once however often it arrives, and the replies keep its order."""
    user, chat = world.linked()
    updates = [world.bot.message(chat, str(number)) for number in range(10)]
    for update in updates:
        assert world.update(update)[0] == world.update(update)[0] == 200
    assert echoed(world.bot, chat, until="9") == list("0123456789")
    phone = world.linked_phone(user)
    for attempt in "12":  # Another signature gets past the webhook's own record.
        world.sms(phone, "once", MessageSid="SM1", Attempt=attempt)
    world.sms(phone, "last")
    assert echoed(world.twilio, phone, until="last") == ["once", "last"]
    assert "\n".join(world.said(user)).split() == list("0123456789")


def test_strangers_groups_and_forgers_do_not_speak(world: World) -> None:
    """Only the linked account's private messages, with the provider's proof, reach the thread."""
    (user, chat), stranger, group = world.linked(), next(_numbers), {"id": -5, "type": "group"}
    phone = world.linked_phone(user)
    assert world.update(world.bot.message(chat, "forged"), "wrong")[0] == 403
    signed = twilio_request("/channels/sms", Body="hi", From="+1555", MessageSid="SM2")
    assert post(world.url + signed.url, signed.body.replace(b"1555", phone[1:].encode()), signed.headers)[0] == 403
    assert world.update(world.bot.message(chat, "in a group", chat=group))[0] == 204
    assert world.update({"update_id": next(_numbers), "channel_post": {}})[0] == 204
    for text in ("hello", "yes 123456", "/new"):
        world.text(stranger, text, voice=world.bot.file(b"x"))
    for text in ("/start", "link-" + "0" * 20, world.code(user, "sms")):
        assert world.ask(stranger, text).text == NOT_LINKED
    code = world.code(unique_name("mallory"))
    forwarded = data_line("Forwarded", code)
    assert world.ask(chat, code, forward_origin={"type": "user"}).text == f"echo: {forwarded}"
    world.settle()
    assert world.said(user) == [forwarded]
    assert world.bot.inbox(stranger).empty()


@pytest.mark.full
def test_outages_delay_messages_and_refusals_skip_one(world: World) -> None:
    """Messages keep their order through failures. One channel's outage holds up neither turns nor another channel."""
    user, chat = world.linked()
    phone, started_s = world.linked_phone(user), time.monotonic()
    world.bot.failures[str(chat)].extend([429, 502, 0, 200, 403])
    world.twilio.failures[phone].extend([400, 429, 503])
    world.run("notify", user, texts=["a", "b", "c"])
    assert [world.bot.next(chat).text for _ in "12"] == ["a", "c"]
    assert time.monotonic() - started_s >= 1  # retry_after
    assert [world.twilio.next(phone).text for _ in "12"] == ["b", "c"]
    world.bot.down.add(str(chat))
    world.text(chat, "one")
    wait_until(lambda: world.said(user) == ["one"], "the first turn is stored")
    world.text(chat, "two")
    wait_until(lambda: world.said(user) == ["one", "two"], "both turns are stored")
    world.sms(phone, "three")
    assert world.twilio.next(phone).text == "echo: three"
    world.bot.down.clear()
    assert [world.bot.next(chat).text for _ in "12"] == ["echo: one", "echo: two"]


@pytest.mark.full
def test_unlinking_stops_a_delivery_that_waits(world: World) -> None:
    """What an outage has held back does not go to an address that is no longer the user's."""
    user, chat = world.linked()
    world.bot.down.add(str(chat))
    world.text(chat, "private")
    wait_until(lambda: world.bot.tries[str(chat)] > 1, "the reply has failed")
    world.run("channels.telegram.unlink", user)
    world.settle()
    world.bot.down.clear()
    (delivery, _) = world.client.tasks.list(user=user, name="channels.telegram.deliver").tasks
    task = world.client.tasks.handle(delivery.id).get()
    assert task.state == "succeeded"
    assert task.attempts[0].error.endswith("Telegram has answered 502: no description")


@pytest.mark.full
def test_suspension_and_erasure(world: World) -> None:
    """A suspended user's message is refused, not kept. After an erasure, neither the address nor a code works."""
    user, chat = world.linked()
    world.client.users.suspend(user)
    world.text(chat, "while suspended")
    world.settle()
    world.client.users.resume(user)
    assert world.ask(chat, "back").text == "echo: back"
    assert world.said(user) == ["back"]
    code = world.code(user)
    other, other_chat = world.linked()
    assert world.directory().count(user) == 2
    world.client.users.erase(user)
    assert user not in world.directory()
    assert other in world.directory()
    assert world.ask(other_chat, "hello").text == "echo: hello"
    world.text(chat, "after the erasure")
    assert world.ask(chat, code).text == NOT_LINKED
    world.settle()
    assert not world.client.tasks.list(user=user).tasks
    assert world.bot.inbox(chat).empty()
    world.linked(user, chat)


@pytest.mark.full
def test_the_directory_keeps_no_message_and_has_no_quota(world: World, tmp_path: Path) -> None:
    """A stranger cannot silence a user whose directory user it shares, and an erasure leaves no text or address."""
    user, chat = world.linked(chat=7_000_123_456)
    shared = directory_user(str(chat))
    stranger = next(each for each in itertools.count(8_000_123_456) if directory_user(str(each)) == shared)
    world.client.quotas.set("user", limits={"submissions_per_min": 10})
    try:
        for _ in range(20):
            world.text(stranger, "private spam")
        assert world.ask(chat, "private words " * 50).text.startswith("echo: private words")
    finally:
        world.client.quotas.set("user", reset=True)
    token = world.client.tokens.create(unique_name("site"))
    assert post(f"{world.url}/v1/tasks/notify?user={shared}", b"{}", {"Authorization": f"Bearer {token}"})[0] == 400

    world.settle()
    world.client.users.erase(user)
    # Before the backup, which would flush the routing shard's buffer.
    wait_until(lambda: not world.client.users.remains(user), "the erased data has left the disks")
    for path in world.cluster.directory.glob("data/*/shards/*"):
        with suppress(FileNotFoundError):
            assert b"private words" not in path.read_bytes(), path

    done = run_clusterctl("--config", world.cluster.config_path, "backup", "create", tmp_path / "backup")
    assert done.returncode == 0, done.stderr
    everything = backup_bytes(tmp_path / "backup")
    assert b"channels.telegram.route" in everything
    for trace in ("private words", "private spam", str(chat), str(stranger)):
        assert trace.encode() not in everything


@pytest.mark.campaign
def test_a_restored_copy_neither_sends_nor_answers_until_it_is_resumed(world: World, tmp_path: Path) -> None:
    """A reply was waiting for the provider when the backup was taken. A message that reaches the copy is kept.

    Telegram stands for all channels: they share `route` and `deliver`. Mail's `poll` is a schedule, as in test_hold.py.
    """
    user, chat = world.linked()
    world.bot.down.add(str(chat))
    world.text(chat, "before")
    wait_until(lambda: world.bot.tries[str(chat)] > 1, "the reply is tried")
    backup = tmp_path / "backup"
    assert run_clusterctl("--config", world.cluster.config_path, "backup", "create", backup).returncode == 0
    world.bot.down.clear()
    assert world.bot.next(chat).text == "echo: before"

    def change(config: ClusterConfig) -> ClusterConfig:
        workers = tuple(replace(each, app="tests.support.apps.messaging:app") for each in config.workers)
        return replace(config, placement=world.cluster.config.placement, workers=workers)

    with Cluster(tmp_path / "copy", masters=1, workers=2, change=change) as cluster:

        def clusterctl(*arguments: str | Path) -> None:
            done = run_clusterctl("--config", cluster.config_path, *arguments)
            assert done.returncode == 0, done.stderr

        clusterctl("restore", "masters", backup, "--all", "--user-state")
        cluster.start()
        cluster.wait_leader()
        clusterctl("restore", "shards", backup)
        cluster.wait_ready()
        wait_for_instances(cluster)
        url = f"http://{gateway_address(cluster, 'w1')}"
        copy = World(cluster, cluster.client(), world.bot, world.twilio, url)
        copy.text(chat, "on hold")
        time.sleep(5)  # Longer than the reply's next try, or a turn, would take.
        assert world.bot.inbox(chat).empty()
        assert copy.said(user) == ["before"]

        clusterctl("resume")
        assert [world.bot.next(chat).text for _ in range(2)] == ["echo: before", "echo: on hold"]


@pytest.mark.full
def test_a_killed_worker_loses_no_message(world: World) -> None:
    """When a worker is killed, some replies are queued, and some messages wait for their turn. Each counts once."""
    users = dict(world.linked() for _ in range(6))
    chats = list(users.values())
    world.bot.down.update(map(str, chats[:3]))
    for chat in chats:
        world.text(chat, "a")
    wait_until(lambda: all(world.said(user) for user in users), "the first turns are stored")
    for text, chat in itertools.product("bc", chats):
        world.text(chat, text)
    world.cluster.kill("w2")
    world.bot.down.clear()
    world.cluster.start(["w2"])
    for chat in chats:
        assert echoed(world.bot, chat, until="c") == ["a", "b", "c"]
    world.settle()
    for user in users:
        assert "\n".join(world.said(user)).split() == ["a", "b", "c"]


@pytest.mark.full
def test_a_waiting_user_is_told_once_in_plain_words(world: World) -> None:
    user, chat = world.linked()
    other_user = unique_name("bob")
    phone = world.linked_phone(other_user)
    world.text(chat, "outage")
    world.sms(phone, "outage")
    notice = world.bot.next(chat).text
    assert world.twilio.next(phone).text == notice
    assert "10.0.0.5" not in notice
    assert "echo" not in notice
    for each in (user, other_user):
        world.client.state.put(each, "is_back", b"true")
    assert world.bot.next(chat).text == world.twilio.next(phone).text == "echo: outage"


@pytest.mark.full
def test_the_status_shows_an_unregistered_number(world: World) -> None:
    """Twilio queues each text and then reports it. The dead letters have the remedy, and the reminder moves."""
    user, chat = world.linked()
    phone = world.linked_phone(user)
    world.run("remind", user, thread="sms")

    def texts() -> list[Any]:
        return [each for each in world.twilio.queued if each.address == phone]

    wait_until(lambda: len(texts()) == 3, "the confirmation and both parts are queued")
    for text in texts():
        callback = text.callback("undelivered", 30034)
        assert post(world.url + callback.url, callback.body, callback.headers)[0] == 204
    assert world.bot.next(chat).text == "Tea!"

    def shown(*arguments: str) -> str:
        return " ".join(run_clusterctl("--config", world.cluster.config_path, *arguments).stdout.split())

    wait_until(lambda: "channels.sms.report raises UnregisteredNumber" in shown("status"), "the status names it", 90)
    assert "A2P" in shown("queues", "dead")

"""Telegram without a public address, on a real cluster. The tests share one bot, and the last ends its polling."""

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from coordinator.api.records import TaskInfo
from coordinator.client import ClusterClient
from coordinator.local.local_cluster import LocalCluster
from tests.support.app_cluster import app_cluster, start_all
from tests.support.forking import run_clusterctl
from tests.support.gateway import gateway_address
from tests.support.servers.messaging import BOT_TOKEN, BotApi
from tests.support.waiting import wait_until

ANN = 7
POLL = "channels.telegram.poll"
APP = """
from worker_agent import App, Context
from worker_agent.channels import Telegram

app = App()

@app.task(serial="thread")
async def chat(ctx: Context, message: str) -> str:
    if message == "ask":
        return str(await ctx.wait_for("ok", senders="user", prompt="Go on?"))
    return message.upper()

app.channel(Telegram(token={token!r}, api_url={api_url!r}, url={url!r}), task=chat)
"""


@dataclass
class World:
    cluster: LocalCluster
    client: ClusterClient
    bot: BotApi

    def ask(self, text: str) -> str:
        self.bot.post(self.bot.message(ANN, text))
        return self.bot.next(ANN).text

    def code(self) -> str:
        return str(self.client.tasks.submit("channels.telegram.link", user="ann").result(30)["code"])

    def pollers(self) -> list[TaskInfo]:
        unfinished = self.client.tasks.list(states=["waiting", "running"]).tasks
        return [self.client.tasks.handle(each.id).get() for each in unfinished if each.name == POLL]

    def wait_for_error(self, text: str) -> None:
        wait_until(lambda: text in str(self.pollers()), f"the poller says {text!r}")


@pytest.fixture(scope="module")
def world(tmp_path_factory: pytest.TempPathFactory) -> Iterator[World]:
    directory = tmp_path_factory.mktemp("cluster")
    with BotApi() as bot:
        bot.webhook_url = "https://an-earlier-program.example"
        (directory / "polled.py").write_text(APP.format(token=BOT_TOKEN, api_url=bot.url, url=""))
        with app_cluster(directory, "polled:app") as cluster:
            world = World(cluster, cluster.client(), bot)
            assert "linked to ann" in world.ask(f"/start {world.code()}")
            yield world


def test_one_poller_brings_messages_and_presses(world: World) -> None:
    """Another link code starts no second poller, and an update that cannot be read holds up nothing."""
    bot = world.bot
    world.code()
    bot.post(bot.message(ANN, location={"of the future": True}))
    assert world.ask("cut \ud83d") == "CUT \ufffd"
    bot.post(bot.message(ANN, "ask"))
    press = bot.press(ANN, bot.next(ANN).buttons[0])
    bot.post(press)
    assert bot.next(ANN).text == "True"
    wait_until(lambda: not bot.unconfirmed, "all is confirmed")
    assert bot.answered_presses == [press["callback_query"]["id"]]
    assert len(world.pollers()) == 1


def test_an_update_that_comes_again_is_answered_once(world: World) -> None:
    """The confirmation fails for a while. After it, Telegram numbers its updates from a lower start."""
    bot = world.bot
    bot.refuses_confirmations = True
    assert world.ask("once") == "ONCE"
    world.wait_for_error("502")
    bot.refuses_confirmations = False
    wait_until(lambda: not bot.unconfirmed, "it is confirmed")
    bot.post(bot.message(ANN, "next") | {"update_id": 1})
    assert bot.next(ANN).text == "NEXT"


@pytest.mark.full
def test_a_rival_poller_is_named_and_outlasted(world: World) -> None:
    """A conflict does not leave the bot deaf."""
    world.bot.webhook_url = "https://rival.example"
    world.bot.get_updates({})
    world.wait_for_error("Another program uses this bot's token")
    world.code()
    assert world.ask("back") == "BACK"


@pytest.mark.full
def test_polling_survives_a_cancellation_and_its_worker(world: World) -> None:
    """What is written while nobody polls is answered afterwards."""
    [poller] = world.pollers()
    world.client.tasks.handle(poller.id).cancel()
    assert world.ask("again") == "AGAIN"
    [poller] = world.pollers()
    wait_until(lambda: len(world.client.tasks.list(states=["running"]).tasks) == 1, "the reply counts as delivered")
    world.cluster.kill(poller.attempts[-1].instance_id)
    assert world.ask("still there") == "STILL THERE"
    start_all(world.cluster)


@pytest.mark.full
def test_a_deployment_with_an_address_switches_to_the_webhook(world: World, tmp_path: Path) -> None:
    """The poller moves to the new release at once, registers the webhook and ends."""
    url = f"http://{gateway_address(world.cluster, 'w1')}"
    (tmp_path / "polled.py").write_text(APP.format(token=BOT_TOKEN, api_url=world.bot.url, url=url))
    done = run_clusterctl("--config", world.cluster.config_path, "deploy", directory=tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr
    wait_until(lambda: not world.client.schedules.list(user=POLL), "the polling has ended")
    assert world.bot.webhook_url.startswith(url)
    assert world.ask("by webhook") == "BY WEBHOOK"

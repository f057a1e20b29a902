"""An agent's browser on a real cluster, whose workers are killed."""

from __future__ import annotations

import asyncio
import gzip
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from coordinator.client import TaskHandle
from coordinator.common.config.sdk import BrowserSettings
from tests.support.app_cluster import app_cluster, start_all
from tests.support.apps.browsing import Call, click, fill
from tests.support.files import read_files
from tests.support.servers.web_shop import SESSION, TOKEN, WebShop, web_shop
from tests.support.waiting import WAIT_S, wait_until

pytestmark = pytest.mark.campaign


@pytest.mark.timeout(10 * WAIT_S)
async def test_workers_die_during_a_question_and_during_a_click(chromium_binary: Path, tmp_path: Path) -> None:
    """The turn goes on at another worker, the click is not repeated, and the login lasts until the user is erased."""
    settings = BrowserSettings(executable=str(chromium_binary), sandbox=False, allowed_hosts=("127.0.0.1",))
    async with web_shop() as shop:
        await asyncio.to_thread(browse_through_kills, shop, settings, tmp_path)


def browse_through_kills(shop: WebShop, settings: BrowserSettings, directory: Path) -> None:
    app = "tests.support.apps.browsing:app"
    with app_cluster(directory, app, workers=2, change=lambda config: replace(config, browser=settings)) as cluster:
        client = cluster.client()

        def post(path: str, *calls: Call) -> TaskHandle[Any]:
            arguments = {"calls": [{"tool": "browser_open", "url": shop.url(path)}, *calls]}
            return client.threads.post("chat", "Use shop.localhost", user="ann", thread="main", arguments=arguments)

        def kill_worker_of(turn: TaskHandle[Any]) -> str:
            worker = turn.get().attempts[-1].instance_id
            cluster.kill(worker)
            return worker

        login = post("/login", fill('textbox "Name"', "ann"), click('button "Sign in"'))
        wait_until(lambda: client.threads.read("main", user="ann").approvals, "it asks")
        (approval,) = client.threads.read("main", user="ann").approvals
        killed = kill_worker_of(login)
        wait_until(lambda: client.threads.read("main", user="ann").approvals, "the thread is served again")
        client.threads.answer("main", approval.id, user="ann")
        assert "Has cookie\nHas token" in login.result(2 * WAIT_S)[-1]
        assert login.get().attempts[-1].instance_id != killed
        start_all(cluster)
        wait_until(
            lambda: all(len(each.in_sync) == 2 for each in client.shards.list().shards), "both replicas are in sync"
        )

        purchase = post("/slow", click('button "Buy"'))
        wait_until(lambda: ("/held", "") in shop.posts, "the click has reached the site")
        kill_worker_of(purchase)
        assert "may or may not have taken effect" in purchase.result(2 * WAIT_S)[-1]
        assert "Has cookie\nHas token" in post("/account").result(WAIT_S)[-1]
        assert shop.posts == [("/session", "name=ann&password="), ("/held", "")]

        export = directory / "ann.gz"
        client.users.export("ann", export)
        files = read_files(directory).values()
        recorded = f"{login.steps()} {client.threads.read('main', user='ann')}".encode()
        for content in (*files, gzip.decompress(export.read_bytes()), recorded):
            assert SESSION.encode() not in content
            assert TOKEN.encode() not in content

        start_all(cluster)
        client.users.erase("ann")
        assert "No cookie\nNo token" in post("/account").result(WAIT_S)[-1]

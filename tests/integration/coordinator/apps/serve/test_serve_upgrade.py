"""An upgrade of the package under `clusterctl serve`."""

from __future__ import annotations

import shutil
import sys
from pathlib import Path

import pytest

from coordinator.client import connect
from tests.support.releases import prepare_upgrade
from tests.support.servers.scripted_model import scripted_model
from tests.support.serving import Served, loopback_hosts
from tests.support.waiting import WAIT_S, wait_until

pytestmark = [pytest.mark.full, pytest.mark.skipif(sys.platform != "linux", reason="needs 127.0.0.0/8")]

APP = """
import secrets
from worker_agent import App, Context

app = App()

@app.task(serial="thread")
async def chat(ctx: Context, message: str) -> str:
    reply = await ctx.llm.reply()
    if message == "book it":
        await ctx.wait_for("booking")
    return reply.text

@app.task
async def order(ctx: Context) -> dict:
    receipt = await ctx.step("charge", lambda: {"id": secrets.token_hex(), "cents": [250]})
    await ctx.emit(receipt["id"])
    await ctx.wait_for("approval")
    await ctx.state.append("orders", receipt["id"])
    return receipt

@app.task
async def remember(ctx: Context, note: str) -> None:
    await ctx.state.append("orders", note)
"""


def test_a_machine_serves_under_an_older_leader(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A machine without its data may start, but only while the others have a leader."""
    monkeypatch.setenv("CLUSTER__PLACEMENT__SHARDS", "4")
    code = prepare_upgrade(tmp_path / "code")
    prefix = ["env", f"PYTHONPATH={code.old}"]
    first, second = (Served(tmp_path / host, host, prefix) for host in loopback_hosts(2))
    upgraded = Served(second.directory, second.host, ["env", f"PYTHONPATH={code.new}"])
    try:
        first.start("--app", "worker_agent.examples.agent:app", "--host", first.host)
        first.wait_serving()
        with connect(config=first.config) as client:
            token, addresses = client.join_tokens.create(role="master")
        second.start("--join", addresses, "--token", token.encode(), "--host", second.host)
        second.wait_serving()
        assert second.stop() == 0
        upgraded.start()
        upgraded.wait_serving()

        assert upgraded.stop() == 0
        shutil.rmtree(upgraded.directory / "data")
        upgraded.start()
        assert "is copied from the other machines" in upgraded.wait_serving()
        first.kill()
        upgraded.kill()
        shutil.rmtree(upgraded.directory / "data")
        upgraded.start()
        assert "start them first" in upgraded.wait_exit(1)
    finally:
        for machine in (first, second, upgraded):
            machine.kill()


def test_waiting_tasks_threads_and_state_outlast_an_upgrade(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The new code starts on the old directory. No step or model call is repeated, and the token stays valid."""
    code = prepare_upgrade(tmp_path / "code")
    (tmp_path / "shop.py").write_text(APP)
    (host,) = loopback_hosts(1)
    old = Served(tmp_path / "one", host, prefix=["env", f"PYTHONPATH={code.old}"])
    new = Served(tmp_path / "one", host, prefix=["env", f"PYTHONPATH={code.new}"])
    with scripted_model() as model:
        for name, value in model.environment.items():
            monkeypatch.setenv(name, value)
        try:
            old.start("--app", "shop:app", "--host", host)
            old.wait_serving()
            with connect(config=old.config) as client:
                client.tasks.submit("remember", {"note": "first"}, user="ann").result(WAIT_S)
                order = client.tasks.submit("order", user="ann")
                client.threads.post("chat", "hi", user="ann", thread="trip").result(WAIT_S)
                booking = client.threads.post("chat", "book it", user="ann", thread="trip")
                wait_until(lambda: order.get().wait.signals and booking.get().wait.signals, "both tasks wait")
                receipt_id = next(order.stream(WAIT_S))

                assert old.stop() == 0
                new.start()
                new.wait_serving()
                wait_until(lambda: client.status().cluster_version == code.new_cluster_version, "the version rises")

                order.signal("approval", True)
                booking.signal("booking", True)
                assert order.result(WAIT_S) == {"id": receipt_id, "cents": [250]}
                assert booking.result(WAIT_S) == "2: book it"
                assert client.threads.post("chat", "thanks", user="ann", thread="trip").result(WAIT_S) == "3: thanks"
                assert len(model.requests) == 3
                assert client.state.tail("ann", "orders", 9) == [b'"first"', f'"{receipt_id}"'.encode()]
                assert new.chat("bob", "hi")[0] == 200
                assert not client.status().critical_problems
        finally:
            old.kill()
            new.kill()

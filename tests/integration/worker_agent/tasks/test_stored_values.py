"""On a real cluster, a value keeps its unset fields wherever it goes, and a rename erases no stored field."""

from __future__ import annotations

import json
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
import requests

from coordinator.apps.deployments.cli.command import EXIT_WOULD_REFUSE
from coordinator.common.config.sections.blobs import BlobSettings
from tests.support.access import clusterctl
from tests.support.app_cluster import app_cluster
from tests.support.gateway import gateway_address
from tests.support.waiting import WAIT_S, wait_until

pytestmark = pytest.mark.full

APP = """
from typing import Annotated, TypedDict
from langgraph.graph import START, StateGraph
from langgraph.types import interrupt
from pydantic import AliasChoices, BaseModel, Field
from worker_agent import App, Context
from worker_agent.integrations.langgraph import durable

app = App()

class Profile(BaseModel):
    name: str | None = None
    phone: str | None = None

class State(TypedDict):
    phone: str

builder = StateGraph(State).add_node("ask", lambda state: interrupt("Call?") and None).add_edge(START, "ask")
graph = durable(builder.compile())

@app.task
async def create(ctx: Context, count: int, size: int) -> list[Profile]:
    profiles = [Profile(name="x" * size)] * count
    await ctx.state.put("profiles", profiles)
    return profiles

@app.task
async def given(ctx: Context, profiles: list[Profile] = []) -> list[str]:
    profiles = profiles or await ctx.state.get("profiles", type=list[Profile])
    return sorted({name for each in profiles for name in each.model_fields_set})

@app.task
async def visit(ctx: Context) -> dict:
    profile = await ctx.state.get("profile", type=Profile)
    await ctx.wait_for("go")
    await ctx.state.put("profile", profile)
    return profile.model_dump()

@app.task
async def greet(ctx: Context, profile: Profile) -> dict:
    await ctx.wait_for("go")
    return profile.model_dump()

@app.task
async def call() -> dict:
    return await graph.ainvoke({"phone": "555"})
"""


def test_unset_fields_are_data(tmp_path: Path) -> None:
    """They survive the client, an export and a backup, at any size. Other readers get plain JSON."""
    (tmp_path / "people.py").write_text(APP)
    with app_cluster(tmp_path, "people:app", workers=1, stop_grace_s=0.1) as cluster:
        client = cluster.client()
        for user, count, size in (("small", 1, 1), ("many", 3_000, 1), ("large", 3_000, 400)):
            task = client.tasks.submit("create", {"count": count, "size": size}, user=user)
            profiles = task.result(WAIT_S)
            assert client.tasks.submit("given", {"profiles": profiles}).result(WAIT_S) == ["name"]

            text = json.dumps(profiles, separators=(",", ":"))
            [entry] = client.state.read(user, ["profiles"]).entries
            assert entry.value.decode() == task.get().result == text

            client.users.export(user, tmp_path / user)
            clusterctl(cluster, f"users import {user}-copy {tmp_path / user}")
            assert client.tasks.submit("given", user=f"{user}-copy").result(WAIT_S) == ["name"]

            clusterctl(cluster, f"backup create {tmp_path / user}.backup")
            client.state.put(user, "profiles", entry.value)
            assert client.tasks.submit("given", user=user).result(WAIT_S) == ["name", "phone"]
            clusterctl(cluster, f"users restore {user} {tmp_path / user}.backup --replace")
            assert client.tasks.submit("given", user=user).result(WAIT_S) == ["name"]


def test_an_http_caller_can_pass_on_unset_fields(tmp_path: Path) -> None:
    (tmp_path / "people.py").write_text(APP)
    with app_cluster(tmp_path, "people:app", workers=1, stop_grace_s=0.1) as cluster:
        headers = {"Authorization": f"Bearer {cluster.client().tokens.create('shop')}"}

        def run(name, arguments):
            url = f"http://{gateway_address(cluster, 'w1')}/v1/tasks/{name}?user=ann&wait_s=30"
            return requests.post(url, json=arguments, headers=headers, timeout=WAIT_S).json()

        created = run("create", {"count": 2, "size": 1})
        arguments = {"profiles": created["result"], "$unset": {"profiles": created["unset_fields"]}}
        assert run("given", arguments)["result"] == ["name"]


def test_a_large_list_lasts_as_long_as_its_value(tmp_path: Path) -> None:
    """The copy has no task that would hold its blob too."""
    (tmp_path / "people.py").write_text(APP)
    change = partial(replace, blobs=BlobSettings(grace_s=2))
    with app_cluster(tmp_path, "people:app", workers=1, change=change, stop_grace_s=0.1) as cluster:
        client = cluster.client()
        client.tasks.submit("create", {"count": 3_000, "size": 1}, user="ann").result(WAIT_S)
        client.users.export("ann", tmp_path / "export")
        client.users.import_("copy", tmp_path / "export")
        used_bytes = client.blobs.usage("copy").used_bytes
        for _ in range(2):  # Each is a whole round of collection.
            client.blobs.put("copy", "canary", b"canary")
            client.blobs.delete("copy", "canary")
            wait_until(lambda: client.blobs.usage("copy").used_bytes <= used_bytes, "the canary is collected")
        assert client.tasks.submit("given", user="copy").result(WAIT_S) == ["name"]
        client.state.delete("copy", "profiles")
        wait_until(lambda: not client.blobs.usage("copy").used_bytes, "the list is collected")


def test_a_rehearsal_names_a_renamed_field_and_an_alias_keeps_its_value(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    alias = 'Field(validation_alias=AliasChoices("mobile", "phone"))'
    renamed = APP.replace("phone: str", "mobile: str")
    aliased = APP.replace("phone: str | None", f"mobile: Annotated[str | None, {alias}]")
    aliased = aliased.replace("phone: str", f"mobile: Annotated[str, {alias}]")
    for name, source in (("old", APP), ("renamed", renamed), ("aliased", aliased)):
        (tmp_path / name).mkdir()
        (tmp_path / name / "people.py").write_text(source)
    with app_cluster(tmp_path / "old", "people:app", workers=1, stop_grace_s=0.1) as cluster:
        client = cluster.client()
        client.state.put("ann", "profile", b'{"name": "Ann", "phone": "555"}')
        visit, call = (client.tasks.submit(name, user="ann") for name in ("visit", "call"))
        greet = client.tasks.submit("greet", {"profile": {"name": "Ann", "phone": "555"}})
        wait_until(lambda: all(task.get().wait.signals for task in (visit, call, greet)), "all wait")

        monkeypatch.chdir(tmp_path / "renamed")
        report = clusterctl(cluster, "deploy --dry-run people:app", EXIT_WOULD_REFUSE)
        for kind in ("Profile", "State"):
            assert f"a stored {kind} has the field 'phone', but the code has 'mobile' instead" in report
        assert report.count(alias) == 2
        assert "the arguments have the field 'phone', which the code lacks" in report
        assert "555" not in report
        assert "ctx.patched" not in report

        monkeypatch.chdir(tmp_path / "aliased")
        clusterctl(cluster, "deploy people:app --grace 0")
        visit.signal("go")
        call.signal(call.get().wait.signals[0])
        greet.signal("go")
        assert visit.result(WAIT_S) == greet.result(WAIT_S) == {"name": "Ann", "mobile": "555"}
        assert call.result(WAIT_S) == {"mobile": "555"}

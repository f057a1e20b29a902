"""An app behaves the same when it is installed like a library."""

import os
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

from tests.support.waiting import WAIT_S

pytestmark = pytest.mark.full

MODELS = """
from dataclasses import dataclass

class Deps:
    def __init__(self):
        self.items = []

@dataclass
class Order:
    item: str
"""

APP = """
import asyncio
from typing import TypedDict

from langgraph.graph import START, StateGraph
from langgraph.types import interrupt
from pydantic_ai import Agent, RunContext
from pydantic_ai.models.test import TestModel
from shop_models import Deps, Order

from worker_agent import App, Context
from worker_agent.integrations.langgraph import durable
from worker_agent.integrations.pydantic_ai import Durability
from worker_agent.testing import AppTester

app = App()
agent = Agent(TestModel(), name="shop", deps_type=Deps, capabilities=[Durability()])

@agent.tool
def add(run: RunContext[Deps]) -> str:
    run.deps.items.append("book")
    return "added"

class State(TypedDict):
    order: object

nodes = [("order", lambda _: {"order": Order("pen")}), ("ask", lambda _: interrupt("go?") and None)]
graph = durable(StateGraph(State).add_sequence(nodes).add_edge(START, "order").compile(), waits=False)

@app.task
async def buy(ctx: Context) -> list[str]:
    deps = Deps()
    await agent.run("A book, please.", deps=deps)
    state = await graph.ainvoke({"order": None})
    await ctx.sleep(86_400)
    return [*deps.items, state["order"].item]

def main():
    print(asyncio.run(AppTester(app).run("buy", user="ann")))
"""


def test_an_installed_app_keeps_its_own_objects_through_a_wait(tmp_path: Path) -> None:
    """Their classes are in a second module of its distribution."""
    scheme = sysconfig.get_preferred_scheme("user")
    site_packages = Path(sysconfig.get_path("purelib", scheme, {"userbase": str(tmp_path)}))
    metadata = site_packages / "shop-1.0.dist-info"
    metadata.mkdir(parents=True)
    (metadata / "METADATA").write_text("Metadata-Version: 2.1\nName: shop\nVersion: 1.0\n")
    (metadata / "RECORD").write_text("shop.py,,\nshop_models.py,,\n")
    (site_packages / "shop.py").write_text(APP)
    (site_packages / "shop_models.py").write_text(MODELS)

    # A virtual environment leaves the user's site directory off the path.
    path = os.pathsep.join([str(site_packages), *filter(None, sys.path)])
    environment = os.environ | {"PYTHONUSERBASE": str(tmp_path), "PYTHONPATH": path}
    command = [sys.executable, "-c", "import shop; shop.main()"]
    ended = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=3 * WAIT_S, check=False)
    assert ended.stdout.splitlines()[-1:] == ["['book', 'pen']"], ended.stderr

"""The types that users see: the fragments in docstrings and guides fit the API, and calls have the promised types."""

import re
import shutil
import subprocess
import sys
from pathlib import Path
from textwrap import indent

import pytest

from tests.support.samples import PAGES, read_samples
from tools.dev.environment import ROOT

SURROUNDINGS = """
import os
from typing import Any
import httpx
from langgraph.graph import StateGraph
from coordinator.api import records
from coordinator.client import AsyncClusterClient, AsyncTaskHandle, TaskRequest, connect
from worker_agent import App, Context, FrontEnd, Resident, Selected, Step
from worker_agent.channels import Phone, Telegram
from worker_agent.connections import Gmail
from worker_agent.examples.assistant import mail
from worker_agent.integrations.langgraph import durable
from worker_agent.testing import AppTester, StandInModel, ToolCall
from worker_agent.webhooks import StandardWebhooks, Submit, WebhookRequest

app: App
builder: StateGraph[Any]
cluster: AsyncClusterClient
ctx: Context
front_end: FrontEnd
gmail: Gmail
handle: AsyncTaskHandle[str]
messages: list[dict[str, Any]]
phone: Phone
program: Resident
users: list[str]
child_id = city = draft = message = order = text = url = ""

@app.task
async def chat(ctx: Context, message: str) -> str: return ""
async def fetch_weather(city: str) -> str: return ""
async def fetch_inbox(user: str) -> list[str]: return []
def read_inbox() -> list[str]: return []
def charge_card(order: str) -> str: return ""
def send_email(draft: str) -> None: ...
check_for_fraud = fetch = send_sms = charge_card

answer = brief = check_in = research = speak = thank = transcribe = chat

async def example() -> None:
"""
"""The names that a docstring may use without defining them."""
LENIENT = "# mypy: allow-untyped-defs, allow-incomplete-defs, allow-untyped-calls, no-warn-return-any\n"
TYPED_SAMPLES = ("tests/unit/coordinator/client/test_blocking.py", "tests/unit/worker_agent/sdk/test_typed_calls.py")
"""Their `assert_type` and `type: ignore` assert something only under a type checker."""


@pytest.mark.full
@pytest.mark.cpu_bound
@pytest.mark.timeout(600)  # Without the cache of the static checks, mypy needs minutes.
def test_the_examples_pass_the_type_checker(tmp_path: Path) -> None:
    """One wrong example shows that a mistake would be noticed."""
    sources = [path for package in ("coordinator", "worker_agent") for path in (ROOT / package).rglob("*.py")]
    fragments = {each.place: each.code for path in sources for each in read_samples(path) if each.language == "python"}
    assert fragments
    fragments["wrong"] = 'await ctx.wait_for("approval", timeout=1)'
    modules = {place: SURROUNDINGS + indent(code, "    ") for place, code in fragments.items()}
    for page in PAGES:
        left_out = [each for each in read_samples(page) if each.reason or each.runner]
        modules |= {each.place: each.code for each in left_out if each.language == "python"}
    for place, code in modules.items():
        (tmp_path / (re.sub(r"\W", "_", place) + ".py")).write_text(LENIENT + code)
    for path in TYPED_SAMPLES:
        shutil.copy(ROOT / path, tmp_path)
    done = subprocess.run([sys.executable, "-m", "mypy", tmp_path], cwd=ROOT, capture_output=True, text=True)
    assert re.findall(r"(\w+)\.py:\d+: error", done.stdout) == ["wrong"], done.stdout + done.stderr

"""The examples, run as their docstrings say, on llama.cpp, Whisper and Piper."""

import asyncio
import os
import subprocess
import sys
import wave
from collections.abc import Iterator
from pathlib import Path

import pytest

from coordinator.local.local_cluster import LocalCluster
from tests.support.app_cluster import app_cluster
from tests.support.servers.llm import app
from tests.support.waiting import WAIT_S, wait_until
from tools.dev import models
from worker_agent.base import metrics
from worker_agent.testing import AppTester

pytestmark = [pytest.mark.models, pytest.mark.timeout(30 * WAIT_S)]  # The first run downloads and converts the models.


@pytest.fixture(scope="module", autouse=True)
def model_server() -> Iterator[None]:
    with models.llama_server() as url, pytest.MonkeyPatch.context() as patch:
        patch.setenv("OPENAI_BASE_URL", url)
        patch.setenv("CLUSTER__LLM__REPLY_TOKENS_MAX", "32")
        yield


def run_example(cluster: LocalCluster, name: str, *arguments: str | Path) -> str:
    variables = {**os.environ, "CLUSTER_CONFIG": str(cluster.config_path)}
    command = [sys.executable, "-m", f"worker_agent.examples.{name}", *arguments]
    return subprocess.check_output(command, env=variables, timeout=3 * WAIT_S).decode().strip()


@pytest.mark.parametrize("example", ["langgraph_agent", "pydantic_ai_agent", "openai_agents_agent"])
def test_a_frameworks_agent_streams_remembers_and_is_charged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, example: str
) -> None:
    """The model is too small to choose tools, so its memory shows in the size of the second request."""
    monkeypatch.setenv("OPENAI_API_KEY", "unused")
    monkeypatch.setenv("OPENAI_AGENTS_DISABLE_TRACING", "1")
    with app_cluster(tmp_path, f"worker_agent.examples.{example}:app", workers=1) as cluster:
        client, totals = cluster.client(), []
        for message in ("What is the capital of France?", "What is the capital of Italy?"):
            task = client.tasks.submit("chat", {"message": message}, user="ann")
            assert len(pieces := list(task.stream(3 * WAIT_S))) > 1
            assert task.result() in (None, "".join(pieces))
            wait_until(lambda: not client.quotas.usage("ann").open_reservations, "the call is charged")
            totals.append(client.quotas.usage("ann").accounts[0].usage["tokens_per_day"])
        assert "Rome" in "".join(pieces)
        assert totals[1] - totals[0] > totals[0] > 0


def test_a_spoken_question_gets_a_spoken_answer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in models.speech_variables().items():
        monkeypatch.setenv(name, value)
    question, answer = tmp_path / "question.wav", tmp_path / "answer.wav"
    piper = [sys.executable, "-m", "piper", "-m", os.environ["PIPER_VOICE"], "-f", str(question)]
    subprocess.run(piper, input=b"Tell me, what is the capital of France?", check=True)
    with app_cluster(tmp_path, "worker_agent.examples.voice:app", workers=1) as cluster:
        tasks = cluster.client().tasks
        run_example(cluster, "voice", "ann", question, answer)
        with wave.open(str(answer)) as file:
            assert (file.getnchannels(), file.getframerate()) == (1, 8_000)
        heard = tasks.submit("transcribe", {"audio": answer.read_bytes()})
        assert "paris" in heard.result(3 * WAIT_S).lower()


async def test_each_prompt_of_a_batch_gets_its_own_completion(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("worker_agent.runtime.llm.completions.BATCH_WAIT_S", 0.5)
    metrics.drain()
    requests = [{"prompt": prompt, "max_tokens": 1} for prompt in ("The capital of France is", "One, two, three,")]
    async with AppTester(app) as tester:
        replies = await asyncio.gather(*(tester.run("ask", {"request": request}) for request in requests))
    assert [reply["text"] for reply in replies] == [" Paris", " four"]
    assert [total for _, name, total, _ in metrics.drain() if name == "gpt_requests_per_min"] == [1]


@pytest.mark.parametrize("prefix", ["openai-chat", "openai", "anthropic"])
async def test_each_api_of_a_real_server(monkeypatch: pytest.MonkeyPatch, prefix: str) -> None:
    """The model is too small to call a tool, but the server must accept a history in which one was called."""
    monkeypatch.setenv("ANTHROPIC_BASE_URL", os.environ["OPENAI_BASE_URL"].removesuffix("/v1"))
    call = {"id": "call_1", "type": "function", "function": {"name": "clock", "arguments": "{}"}}
    messages: list[dict[str, object]] = [
        {"role": "system", "content": "Answer briefly."},
        {"role": "user", "content": "What time is it?"},
        {"role": "assistant", "content": "", "tool_calls": [call]},
        {"role": "tool", "tool_call_id": "call_1", "content": "noon"},
        {"role": "assistant", "content": "It is noon."},
        {"role": "user", "content": "What is the capital of France?"},
    ]
    if prefix == "openai":  # llama.cpp's Responses API wants a `type` in the assistant's texts, where OpenAI does not.
        messages = [each for each in messages if each["content"] != "It is noon."]
    request = {"messages": messages, "model": f"{prefix}:smollm", "max_tokens": 32}
    async with AppTester(app) as tester:
        whole = await tester.run("ask", {"request": request}, user="ann")
        streamed = await tester.run("ask", {"request": request | {"stream": True}}, user="ann")
        assert "".join(tester.output) == streamed["text"]
        cut_off = await tester.run("ask", {"request": request | {"stream": True, "max_tokens": 2}}, user="ann")
    assert "Paris" in whole["text"]
    assert "Paris" in streamed["text"]
    assert (streamed["cached_tokens"] > 0, cut_off["completion_tokens"]) == (True, 2)
    assert not any(each.usage.is_estimate for each in tester.model_calls)

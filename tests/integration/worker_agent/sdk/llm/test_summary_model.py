"""A thread is summarized only by a model to which its app has sent it, or which the operator has named for that."""

import os
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import anthropic
import openai
import pytest

from coordinator.common.config.sdk import LlmSettings
from coordinator.common.config.settings import ClusterConfig
from tests.support.app_cluster import app_cluster
from tests.support.providers import openai_environment
from tests.support.waiting import WAIT_S, wait_until
from worker_agent import App, Context, PermanentError
from worker_agent.examples.models import ANTHROPIC_MODEL, GOOGLE_MODEL, OPENAI_MODEL
from worker_agent.sdk import summaries, threads
from worker_agent.testing import AppTester, HttpError, ModelRequest, StandInModel

pytestmark = pytest.mark.usefixtures("small_trust_store")

LOCAL = "ollama:qwen3:8b"
Turn = Callable[[Context, str], Awaitable[Any]]


def is_for_summary(request: ModelRequest) -> bool:
    return request.prompt.startswith("<notes>")


async def summarizers(turn: Turn, answer: Callable[[ModelRequest], Any] = lambda _: "Fine.", **llm: Any) -> set[str]:
    """Talk until the thread is long, and return the API and the model of each request for a summary."""
    app = App()

    @app.task(serial="thread")
    async def chat(ctx: Context, message: str) -> None:
        await turn(ctx, message)

    model = StandInModel(default=answer)
    async with AppTester(app, ClusterConfig(llm=LlmSettings(history_tokens_max=1_000, **llm)), model=model) as tester:
        for number in range(5):
            await tester.result(await tester.post("chat", f"{number}: " + "word" * 300, user="ann", thread="a"))
    return {f"{each.api} {each.model}" for each in model.requests if is_for_summary(each)}


async def local_reply(ctx: Context, message: str) -> None:
    await ctx.llm.reply(model=LOCAL)


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        (LOCAL, "chat qwen3:8b"),
        (f"anthropic:{ANTHROPIC_MODEL}", f"messages {ANTHROPIC_MODEL}"),
        (f"google:{GOOGLE_MODEL}", f"gemini {GOOGLE_MODEL}"),
        ("", f"responses {OPENAI_MODEL}"),
    ],
)
async def test_the_model_of_the_turn_summarizes(name: str, expected: str) -> None:
    """The worker has keys for every provider, and `llm.model` is OpenAI's by default."""
    assert await summarizers(lambda ctx, _: ctx.llm.reply(model=name)) == {expected}


async def test_the_operator_names_another_model() -> None:
    """`llm.summary_model` does that, and `llm.model`, which is for calls that name none, does not."""
    assert await summarizers(local_reply, summary_model="ollama:small") == {"chat small"}
    assert await summarizers(local_reply, model=f"anthropic:{ANTHROPIC_MODEL}") == {"chat qwen3:8b"}


async def test_other_calls_of_the_turn_do_not_get_the_thread() -> None:
    """An embedding, a check of the message, a title and a long public text go to another provider."""

    async def turn(ctx: Context, message: str) -> None:
        history = await ctx.history()
        async with openai.AsyncOpenAI() as client:
            texts = [str(each["content"]) for each in history]
            await client.embeddings.create(model="text-embedding-3-small", input=texts)
        await ctx.llm.chat([{"role": "user", "content": f"Is this polite? {message}"}])
        await ctx.llm.chat(history, model=LOCAL, stream=True)
        await ctx.llm.chat([{"role": "user", "content": f"Find a title: {history[0]['content']}"}])
        await ctx.llm.chat([{"role": "user", "content": "public " * 3_000}])

    assert await summarizers(turn) == {"chat qwen3:8b"}


async def test_a_summary_takes_no_fallback_that_the_turn_has_ruled_out() -> None:
    def answer(request: ModelRequest) -> Any:
        return HttpError(404) if is_for_summary(request) else "Fine."

    found = await summarizers(lambda ctx, _: ctx.llm.reply(model=LOCAL, fallback=[]), answer, fallback=(OPENAI_MODEL,))
    assert found == {"chat qwen3:8b"}


async def test_the_fallback_that_has_answered_summarizes() -> None:
    def answer(request: ModelRequest) -> Any:
        return HttpError(404) if request.model == "retired" else "Fine."

    found = await summarizers(lambda ctx, _: ctx.llm.reply(), answer, model="ollama:retired", fallback=(LOCAL,))
    assert found == {"chat qwen3:8b"}


async def test_the_model_of_the_apps_own_client_summarizes() -> None:
    """Also if the history has become one text."""

    async def with_ollama(ctx: Context, message: str) -> None:
        text = "\n".join(f"{each['role']} says {each['content']}" for each in await ctx.history())
        async with openai.AsyncOpenAI(base_url=os.environ["OLLAMA_BASE_URL"]) as client:
            await client.chat.completions.create(model="qwen3:8b", messages=[{"role": "user", "content": text}])

    async def with_anthropic(ctx: Context, message: str) -> None:
        history: Any = await ctx.history()
        async with anthropic.AsyncAnthropic() as client:
            await client.messages.create(model=ANTHROPIC_MODEL, max_tokens=100, messages=history)

    assert await summarizers(with_ollama) == {"chat qwen3:8b"}
    assert await summarizers(with_anthropic) == {f"messages {ANTHROPIC_MODEL}"}


async def test_a_client_from_before_the_test_has_its_model_summarize() -> None:
    """An app makes its client when it is imported, and so with the provider's real address."""
    async with openai.AsyncOpenAI(api_key="key") as client:

        async def turn(ctx: Context, message: str) -> None:
            history: Any = await ctx.history()
            await client.chat.completions.create(model="gpt-4o", messages=history)

        assert await summarizers(turn) == {"chat gpt-4o"}


async def test_a_thread_of_an_unknown_server_is_sent_nowhere() -> None:
    """The summary fails with the remedy, and the turns go on."""
    with StandInModel(default="Fine.") as private:

        async def turn(ctx: Context, message: str) -> None:
            history: Any = await ctx.history()
            async with openai.AsyncOpenAI(base_url=f"{private.url}/v1", api_key="none") as client:
                await client.chat.completions.create(model=OPENAI_MODEL, messages=history)

        assert await summarizers(turn) == set()
        assert len(private.requests) == 5
    with pytest.raises(PermanentError, match=r"add that server to llm\.endpoints"):
        summaries._model_options(LlmSettings(), turn_model="")


async def test_a_turn_from_before_the_upgrade_asks_as_it_did(monkeypatch: pytest.MonkeyPatch) -> None:
    """An older worker may run its summary task, and would refuse a model among the arguments."""
    monkeypatch.setattr(threads, "NAMES_MODEL_VERSION_MIN", 1_000)
    assert await summarizers(local_reply, model="ollama:small") == {"chat small"}


@pytest.mark.full
def test_a_cluster_with_a_key_for_openai_sends_it_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each provider is a server of its own, and `[llm]` names no model."""

    def configure(config: ClusterConfig) -> ClusterConfig:
        return replace(config, llm=replace(config.llm, history_tokens_max=1_000))

    with StandInModel(default="Fine.") as ollama, StandInModel(default="Fine.") as hosted:
        for name, value in openai_environment(hosted).items():
            monkeypatch.setenv(name, value)
        monkeypatch.setenv("OLLAMA_BASE_URL", ollama.environment["OLLAMA_BASE_URL"])
        monkeypatch.setenv("OLLAMA_API_KEY", ollama.environment["OLLAMA_API_KEY"])
        with app_cluster(tmp_path, "tests.support.apps.local_model:app", workers=1, change=configure) as cluster:
            client = cluster.client()
            for number in range(5):
                client.threads.post("chat", f"{number}: " + "word" * 300, user="ann", thread="a").result(WAIT_S)
            wait_until(lambda: client.tasks.list(name="summaries.chat", states=["succeeded"]).tasks, "it is summarized")
        assert any(map(is_for_summary, ollama.requests))
        assert hosted.requests == []

"""What an OpenTelemetry backend sees of a task."""

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from pydantic_ai import Agent, InstrumentationSettings

from coordinator.common.config.sdk import LlmSettings
from coordinator.common.config.settings import ClusterConfig
from worker_agent import App, Context
from worker_agent.integrations.pydantic_ai import Durability, emit_text
from worker_agent.integrations.pydantic_ai.model import ConfiguredModel
from worker_agent.testing import AppTester, HttpError, ModelReply, StandInModel, ToolCall


@pytest.mark.usefixtures("small_trust_store")
@pytest.mark.parametrize("is_streamed", [False, True])
async def test_an_approved_task_is_one_trace(monkeypatch: pytest.MonkeyPatch, is_streamed: bool) -> None:
    """Each step and each call's tokens appear once, in spite of the replay and the agent's own instrumentation."""
    exporter = InMemorySpanExporter()
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(trace, "get_tracer", provider.get_tracer)
    durability = Durability[object](event_stream_handler=emit_text if is_streamed else None)
    agent = Agent(name="shop", capabilities=[ConfiguredModel(), durability])
    agent.instrument = InstrumentationSettings(tracer_provider=provider)
    app = App()

    @agent.tool_plain(requires_approval=True)
    def refund() -> str:
        return "paid"

    @app.task
    async def support(ctx: Context) -> str:
        await ctx.step("look up", str, 7)
        await ctx.llm.chat("Is this allowed?")
        return (await agent.run("Refund it.")).output

    model = StandInModel(
        [ModelReply("Yes.", input_tokens=1), ModelReply(tool_calls=[ToolCall("refund")], input_tokens=10)]
    )
    model.script += [HttpError(503), ModelReply("Done.", input_tokens=100)]
    config = ClusterConfig(llm=LlmSettings(fallback=("ollama:qwen3",)))
    async with AppTester(app, config, model=model) as tester:
        task_id = await tester.start(support, user="ann")
        await tester.signal(task_id, tester.waits_for(task_id)[0], True)
        assert await tester.result(task_id) == "Done."

    spans = exporter.get_finished_spans()
    names = [span.name for span in spans]
    assert names.count("support") == 3  # The last is the tester's own replay.
    assert names.count("step look up") == names.count("request qwen3") == 1
    assert len({span.context.trace_id for span in spans}) == 1
    counts = [(span.attributes or {}).get("gen_ai.usage.input_tokens") for span in spans]
    assert [count for count in counts if count] == [1, 10, 100]

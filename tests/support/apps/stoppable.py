"""One turn with a reasoning model in each framework, and in a plain handler."""

import agents
import openai
import pydantic_ai
from langchain_core.messages import HumanMessage
from langchain_openai import ChatOpenAI
from langgraph.graph import START, MessagesState, StateGraph
from openai.types import Reasoning

from worker_agent import App, BlockingContext, Context
from worker_agent.integrations.langgraph import durable
from worker_agent.integrations.openai_agents import run
from worker_agent.integrations.pydantic_ai import Durability, emit_text

MODEL = "gpt-5.6"

app = App()
blocking_client = openai.OpenAI()
chat_model = ChatOpenAI(model=MODEL, streaming=True, stream_usage=True)
agent = pydantic_ai.Agent(f"openai:{MODEL}", name="support", capabilities=[Durability(event_stream_handler=emit_text)])


async def reply(state: MessagesState) -> MessagesState:
    return {"messages": [await chat_model.ainvoke(state["messages"])]}


graph = durable(StateGraph(MessagesState).add_node(reply).add_edge(START, "reply").compile())


@app.task(serial=True)
async def with_langgraph(message: str) -> None:
    await graph.ainvoke(MessagesState(messages=[HumanMessage(message)]))


@app.task(serial=True)
async def with_pydantic_ai(message: str) -> None:
    await agent.run(message)


@app.task(serial=True)
async def with_openai_agents(ctx: Context, message: str) -> None:
    settings = agents.ModelSettings(reasoning=Reasoning(effort="high"))
    await run(ctx, agents.Agent(name="support", model=MODEL, model_settings=settings), message, stream=True)


@app.task(serial=True)
def with_blocking_client(message: str) -> None:
    blocking_client.responses.create(model=MODEL, input=message)


@app.task(serial=True)
def with_blocking_llm(ctx: BlockingContext, message: str) -> None:
    ctx.llm.chat(message, model=f"openai:{MODEL}")

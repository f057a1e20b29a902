"""An agent of each framework. Their adapters keep conversations in the user's state, so an export has those formats."""

import agents
import pydantic_ai
from langchain_core.messages import HumanMessage
from langchain_openai import ChatOpenAI
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode, tools_condition

from worker_agent import App, Context
from worker_agent.integrations.langgraph import durable
from worker_agent.integrations.openai_agents import StateSession, run
from worker_agent.integrations.pydantic_ai import Durability, History

MODEL = "gpt-6.1-terra"

app = App()


async def price() -> str:
    """Look up the price."""
    return "250 cents"


async def ask_model(state: MessagesState) -> dict[str, object]:
    return {"messages": [await ChatOpenAI(model=MODEL).bind_tools([price]).ainvoke(state["messages"])]}


builder = StateGraph(MessagesState).add_node("model", ask_model).add_node("tools", ToolNode([price]))
builder.add_edge(START, "model").add_conditional_edges("model", tools_condition).add_edge("tools", "model")
graph = durable(builder.compile())
openai_agent = agents.Agent(name="shop", model=MODEL, tools=[agents.function_tool(price)])
pydantic_agent = pydantic_ai.Agent(f"openai:{MODEL}", name="shop", tools=[price], capabilities=[Durability()])


@app.task(serial="thread")
async def with_langgraph(message: str) -> str:
    result = await graph.ainvoke(MessagesState(messages=[HumanMessage(message)]))
    return str(result["messages"][-1].content)


@app.task(serial="thread")
async def with_openai_agents(ctx: Context, message: str) -> str:
    result = await run(ctx, openai_agent, message, session=StateSession(ctx))
    return str(result.final_output)


@app.task(serial="thread")
async def with_pydantic_ai(ctx: Context, message: str) -> str:
    history = History(ctx)
    result = await pydantic_agent.run(message, message_history=await history.load(), capabilities=[history])
    return result.output

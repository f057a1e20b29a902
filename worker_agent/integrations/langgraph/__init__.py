"""Run a LangGraph graph in a handler: `graph = durable(graph)`. See tools/docs/frameworks/langgraph.md."""

from coordinator.common.model.extras import requires_framework

with requires_framework("langgraph", "The LangGraph integration"):
    import langgraph.graph  # noqa: F401

from worker_agent.integrations.langgraph.checkpointer import Checkpointer
from worker_agent.integrations.langgraph.front_end import front_end_tools
from worker_agent.integrations.langgraph.graph import durable
from worker_agent.integrations.langgraph.storage import ThreadChanged
from worker_agent.integrations.langgraph.store import Store

__all__ = ["Checkpointer", "Store", "ThreadChanged", "durable", "front_end_tools"]

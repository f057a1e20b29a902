"""Front-end tools, which run in the user's web page.

A call interrupts the graph, and graph.py resumes it with the page's result.
"""

from __future__ import annotations

from typing import Any

from langchain_core.tools import BaseTool, StructuredTool
from langgraph.types import interrupt

from worker_agent.sdk.front_end import FrontEnd

FRONT_END_CALL = {"type": "front_end_call"}
"""The value of the interrupt with which a front-end tool waits for its result from the user's web page."""


def front_end_tools(front_end: FrontEnd | None) -> list[BaseTool]:
    """Return the tools of the user's page, for a graph that the handler builds. A call waits until the page has run it.

    The graph must run them in a `ToolNode`, as the prebuilt agents do, and must not have `waits=False`.

    Args:
        front_end: The task's parameter of that name. Without a page, there are no tools.
    """
    functions = [each["function"] for each in front_end.tools] if front_end else []
    return [
        StructuredTool(name=each["name"], description=each["description"], args_schema=each["parameters"], func=_ask)
        for each in functions
    ]


def is_for_page(question: Any) -> bool:
    """Return whether an interrupt's value is that of a front-end tool."""
    return isinstance(question, dict) and question == FRONT_END_CALL


def _ask(**_: Any) -> Any:
    return interrupt(FRONT_END_CALL)

"""Pass the `when` predicates of LangChain's human-in-the-loop middleware through `Asker.decide`.

LangChain calls them again for the answer, and gives the decisions to the calls that they select then.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

from worker_agent.integrations.langgraph.identity import plain_input
from worker_agent.integrations.langgraph.questions import current_asker
from worker_agent.runtime.replay.entries.identity import digest


def record_predicates(nodes: Mapping[str, Any]) -> None:
    """Wrap the predicates of a compiled graph. In both of its modes, the middleware has a node of its own there."""
    module = sys.modules.get("langchain.agents.middleware.human_in_the_loop")  # An app may have only LangGraph.
    kind = getattr(module, "HumanInTheLoopMiddleware", None)
    if not kind:
        return
    for node in nodes.values():
        middleware = getattr(getattr(node.bound, "afunc", None), "__self__", None)
        if isinstance(middleware, kind):
            _record(middleware)


def _record(middleware: Any) -> None:
    for tool_name, config in list(middleware.interrupt_on.items()):
        when = config.get("when")
        if when and not isinstance(when, _Recorded):
            # The config is copied, because the app may have given it to another middleware too.
            middleware.interrupt_on[tool_name] = {**config, "when": _Recorded(when, middleware.name)}


@dataclass(frozen=True)
class _Recorded:
    """Takes the place of a predicate. Outside a durable graph it only calls that."""

    predicate: Callable[[Any], object]
    middleware_name: str

    def __call__(self, request: Any) -> object:
        asker = current_asker.get()
        if not asker:
            return self.predicate(request)
        call = request.tool_call
        subject = digest(plain_input([self.middleware_name, call["id"], call["name"], call["args"]]))
        return asker.decide(subject, partial(self.predicate, request))

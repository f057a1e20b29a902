"""Run a Pydantic AI agent durably in a handler. See tools/docs/frameworks/pydantic-ai.md.

The modules `browser`, `connections`, `tools` and `windows` have toolsets, and `model` has the cluster's model. Some of
them need further extras, so import each by its own name.
"""

from coordinator.common.model.extras import requires_framework
from worker_agent.integrations.common.approvals import approved_by

with requires_framework("pydantic-ai", "the Pydantic AI integration"):
    import pydantic_ai  # noqa: F401

from worker_agent.integrations.pydantic_ai.durability import Durability
from worker_agent.integrations.pydantic_ai.front_end import front_end_toolset
from worker_agent.integrations.pydantic_ai.history import History
from worker_agent.integrations.pydantic_ai.reply import emit_text
from worker_agent.integrations.pydantic_ai.tools import shell_tool

__all__ = ["Durability", "History", "approved_by", "emit_text", "front_end_toolset", "shell_tool"]

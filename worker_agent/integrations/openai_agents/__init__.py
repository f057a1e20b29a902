"""Run an agent of the OpenAI Agents SDK durably in a handler. See tools/docs/frameworks/openai-agents.md.

The SDK has no hook around a tool call, and copies of the agents would miss those that guardrails and tools run. So
model.py and tools.py wrap four of its functions: those that pick the `Model`, call a function tool, turn a tool's error
into text, and see an MCP result. They behave as before outside `run`. They are private, so trial.py checks them on an
untested version. callbacks.py records the app's callbacks that decide what runs next.
"""

from coordinator.common.model.extras import requires_framework
from worker_agent.integrations.common.approvals import approved_by

with requires_framework("openai-agents", "the OpenAI Agents SDK integration"):
    import agents  # noqa: F401

    from worker_agent.integrations.openai_agents.trial import trying_version

with trying_version():
    from worker_agent.integrations.openai_agents import callbacks, model, tools
    from worker_agent.integrations.openai_agents.running import StreamedRun, run, run_streamed
    from worker_agent.integrations.openai_agents.session import StateSession
    from worker_agent.integrations.openai_agents.tools import front_end_tools, repeatable, shell_tool, step_options

    callbacks.install()
    model.install()
    tools.install()

__all__ = [
    "StateSession",
    "StreamedRun",
    "approved_by",
    "front_end_tools",
    "repeatable",
    "run",
    "run_streamed",
    "shell_tool",
    "step_options",
]

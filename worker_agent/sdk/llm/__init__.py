"""`ctx.llm`: a client for OpenAI-compatible model endpoints. See tools/docs/agents/models.md."""

from worker_agent.sdk.llm.errors import ModelError
from worker_agent.sdk.llm.messages import Reply, estimate_tokens, trim_history

__all__ = ["ModelError", "Reply", "estimate_tokens", "trim_history"]

"""End a reply whose model says nothing.

Some models return an empty response after a tool's result. Pydantic AI asks again until the agent's retries are used
up, and then fails the run, although the work is done. Asking once often helps, so only a second silence ends the run.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from pydantic_ai import RunContext
from pydantic_ai import messages as parts

from worker_agent.runtime.llm.silence import reply_for_silence
from worker_agent.sdk.context import current_context


async def end_silence(run: RunContext[Any], response: parts.ModelResponse, *, emits_text: bool) -> parts.ModelResponse:
    """Return a response, with a fixed text if it is the run's second empty one in a row.

    Raises:
        UserFacingError: The run has not used a tool either.
    """
    if not _is_empty(response):
        return response
    own_messages = [each for each in run.messages if each.run_id == run.run_id and each is not response]
    earlier = [each for each in own_messages if isinstance(each, parts.ModelResponse)]
    if not earlier or not _is_empty(earlier[-1]):
        return replace(response, parts=[])  # OpenAI would refuse the next request for reasoning that nothing follows.
    text = reply_for_silence(call.tool_name for each in earlier for call in each.tool_calls)
    if emits_text:
        await current_context().emit(text)
    return replace(response, parts=[parts.TextPart(text)])


def _is_empty(response: parts.ModelResponse) -> bool:
    if response.text and response.text.strip():  # Local models write blank lines after their reasoning.
        return False
    return all(isinstance(each, parts.TextPart | parts.ThinkingPart) for each in response.parts)

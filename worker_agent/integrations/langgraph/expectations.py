"""Work out which signals answer an interrupt. No I/O."""

from __future__ import annotations

import json
from typing import Any

from coordinator.api.v1.thread_pb2 import ExpectedAnswer
from worker_agent.common.answers import find_violation
from worker_agent.common.json_schema import Schema
from worker_agent.integrations.langgraph.answer_types import wants_text
from worker_agent.integrations.langgraph.questions import actions_of
from worker_agent.integrations.langgraph.run import OpenInterrupt

_DECISION_FIELDS: dict[str, Schema] = {
    "edit": {"edited_action": {"type": "object", "required": ["name", "args"]}},
    "respond": {"message": {"type": "string"}},
}
"""What the middleware's decisions need besides their type."""


def expected_answer(interrupt: OpenInterrupt) -> ExpectedAnswer | None:
    """Return the answers that an interrupt takes, or None if it takes any.

    A tool call always takes a no, because it is then not entered again.
    """
    is_middleware = bool(actions_of(interrupt.value))
    is_batch = is_middleware and "action_requests" in interrupt.value
    schema = _batch_schema(interrupt.value) if is_batch else interrupt.response_schema
    if schema is None:
        return None
    text = json.dumps(schema, ensure_ascii=False)
    takes_yes = not find_violation(text, resume_value(interrupt.value, answer=True))
    takes_no = interrupt.is_in_tool or not find_violation(text, resume_value(interrupt.value, answer=False))
    reads_reason = is_middleware or (interrupt.is_in_tool and not wants_text(schema))
    return ExpectedAnswer(
        schema=text, refuses_yes=not takes_yes, refuses_no=not takes_no, takes_reason=takes_no and reads_reason
    )


def resume_value(question: Any, *, answer: Any) -> Any:
    """Turn a plain yes, no or reason into the decisions that LangChain's middleware expects. Pass anything else on."""
    actions = actions_of(question)
    if not actions or not isinstance(answer, bool | str):
        return answer
    decision = {"type": "approve"} if answer is True else {"type": "reject", "message": answer or ""}
    return {"decisions": [decision] * len(actions)} if "action_requests" in question else decision


def _batch_schema(request: Any) -> Schema:
    """Return the schema that the middleware's batched interrupt does not declare: one allowed decision per call."""
    allowed = {each["action_name"]: each["allowed_decisions"] for each in request["review_configs"]}
    items = []
    for action in request["action_requests"]:
        types = allowed.get(action["name"], ("approve", "reject"))
        items.append({"anyOf": [_decision_schema(each) for each in types]})
    decisions = {"type": "array", "prefixItems": items, "minItems": len(items), "maxItems": len(items)}
    return {"type": "object", "properties": {"decisions": decisions}, "required": ["decisions"]}


def _decision_schema(decision_type: str) -> Schema:
    fields = {"type": {"const": decision_type}, **_DECISION_FIELDS.get(decision_type, {})}
    return {"type": "object", "properties": fields, "required": list(fields)}

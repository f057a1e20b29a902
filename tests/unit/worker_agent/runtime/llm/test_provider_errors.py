"""How a provider's error is read."""

import json
from typing import Any

import pytest

from worker_agent.common.model_errors import ModelOutage, ModelRefusal
from worker_agent.runtime.llm.formats import describe
from worker_agent.runtime.llm.provider_errors import event_error, status_error
from worker_agent.runtime.llm.reading import PartialReply

HOST = "llm.example"
KEY = "gsk_Zq81LmPw04TxVb77"


def meaning(error: Any) -> tuple[Any, ...]:
    flags = [getattr(error, name, False) for name in ("is_rate_limit", "is_bad_request", "is_model_unavailable")]
    return type(error), "no credit" in error.fault, *flags


@pytest.mark.parametrize(
    ("status", "error"),
    [
        (429, {"type": "invalid_request_error", "code": "rate_limit_exceeded"}),
        (429, {"type": "insufficient_quota", "code": "credit_balance_exhausted"}),
        (429, {"code": "project_spend_limit_exceeded"}),
        (429, {"type": "too_many_requests", "code": "no_capacity"}),
        (429, {"code": 429, "message": "Resource has been exhausted (e.g. check quota)."}),
        (401, {"type": "invalid_request_error", "code": "invalid_api_key"}),
        (402, {"type": "billing_error"}),
        (403, {"type": "permission_error"}),
        (404, {"type": "invalid_request_error", "code": "model_not_found"}),
        (400, {"code": "invalid_prompt"}),
        (400, {"code": "image_file_not_found"}),
        (400, {"code": "bio_policy"}),
        (503, {"type": "api_error", "code": "server_is_overloaded"}),
        (500, {"code": "never_seen"}),
    ],
)
def test_an_event_means_the_same_as_its_status(status: int, error: dict[str, Any]) -> None:
    """That holds whether or not a client has unwrapped the error."""
    expected = meaning(status_error(HOST, status, {}, json.dumps({"error": error}), ()))
    assert meaning(event_error(HOST, error, ())) == expected
    assert meaning(event_error(HOST, {"type": "error", "error": error}, ())) == expected


@pytest.mark.parametrize(
    ("message", "delay_s"),
    [
        ("Please try again in 2.5s.", 2.5),
        ("Please try again in 250ms.", 0.25),
        ("Please retry after 500 milliseconds.", 0.5),
        ("Please retry after 2 minutes.", 120),
        ("Please try again in 1 month.", 0),
        ("Please try again in 1h6m11.5s.", 3_971.5),
        ("Please retry after 6 seconds.", 6),
        ("Please try again in a moment.", 0),
    ],
)
def test_a_delay_in_the_message_counts(message: str, delay_s: float) -> None:
    """A header is more exact, so it comes first."""
    error = status_error(HOST, 429, {}, message, ())
    assert isinstance(error, ModelOutage)
    assert error.delay_s == delay_s
    assert status_error(HOST, 429, {"retry-after": "7"}, message, ()).delay_s == 7


@pytest.mark.parametrize("quoted", [KEY, KEY[:8], KEY[-8:], "gsk_****Vb77", "gsk...Vb77", "IQoJb3Jp" * 9])
def test_a_403_shows_no_part_of_a_key(quoted: str) -> None:
    """The rest of the reason stays."""
    error = status_error(HOST, 403, {}, f"The key {quoted} may not use claude-sonnet-5-6.", [KEY])
    assert isinstance(error, ModelRefusal)
    assert str(error).endswith("The key [key] may not use claude-sonnet-5-6.")


@pytest.mark.parametrize(("usage", "tokens"), [(None, 0), ({"input_tokens": 50, "output_tokens": 20}, 70)])
def test_a_failed_response_is_charged_only_for_counted_output(usage: Any, tokens: int) -> None:
    """A model may have reasoned without a sign in its stream."""
    reading = PartialReply(describe("responses", "https://llm.example/v1", {"model": "a", "input": "hi"}, 100))
    reading.is_billable = True
    error = {"code": "server_error"}
    reading.read_event({"type": "error", "error": error})
    reading.read_event({"type": "response.failed", "response": {"status": "failed", "error": error, "usage": usage}})
    assert reading.usage().tokens == tokens

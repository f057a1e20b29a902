"""Hiding a stream's usage leaves every other byte as it is."""

import pytest

from worker_agent.runtime.llm.metered_http.stream_usage import UsageFilter

USAGE = b'data: {"choices":[],"usage":{"prompt_tokens":3}}'
OTHERS = [
    b": ping",
    b'data: {"choices":[],"prompt_filter_results":[],"usage":null}',
    b'data: {"choices":[{"finish_reason":"stop"}],"usage":{"prompt_tokens":3}}',
    b'data: {"error":"no","usage":{"prompt_tokens":3}}',
]
DONE = b"data: [DONE]"


@pytest.mark.parametrize("event_end", [b"\n\n", b"\r\n\r\n", b"\r\r"])
def test_a_stream_may_be_split_anywhere(event_end: bytes) -> None:
    stream = event_end.join([*OTHERS, USAGE, DONE])
    for split in range(len(stream) + 1):
        usage_filter = UsageFilter()
        shown = usage_filter.feed(stream[:split]) + usage_filter.feed(stream[split:], is_last=True)
        assert shown == event_end.join([*OTHERS, DONE])

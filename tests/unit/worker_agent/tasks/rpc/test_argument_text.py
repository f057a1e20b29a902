"""JSON that Python parses, but that a handler could not receive."""

import pytest

from worker_agent.tasks.rpc.arguments.schema import find_problem


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        (r'{"a": "x\ud800"}', r"\ud800 is half of a surrogate pair"),
        (r'{"\uDC00": 1}', r"\uDC00 is half"),
        (r'{"a": "\ud83d\ud83d\ude00", "a": 1}', r"\ud83d is half"),
        (r'{"a": "\\\ude00"}', r"\ude00 is half"),
        ('{"a": [-1e999]}', "the number -1e999 is too large"),
    ],
)
def test_it_is_refused(text: str, problem: str) -> None:
    """Even without a schema."""
    assert find_problem("", text, may_backtrack=False).startswith(problem)


def test_similar_text_passes() -> None:
    """Pairs, escaped backslashes and the largest numbers are valid."""
    assert not find_problem("", r'{"a": "\ud83d\uDE00 \\ud800 \ud7ff\u00e9\n", "b": 1e308}', may_backtrack=False)

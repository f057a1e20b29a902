"""The limit on the log lines of an attempt."""

import pytest

from worker_agent.tasks.executor.attempt import log_limit


@pytest.mark.parametrize("count", [3, 5000])
def test_a_long_log_keeps_its_start_and_its_end(count: int) -> None:
    """The mark says how many lines are missing, and a short log has none."""
    stored: list[str] = []
    limiter = log_limit.LineLimiter(lambda _, text: stored.append(text))
    written = [f"{number:01000}" for number in range(count)]
    for text in written:
        limiter.write(0, text)
    limiter.close()
    limiter.close()
    if count == 3:
        assert stored == written
        return
    cut = next(index for index, text in enumerate(stored) if text.startswith("[log truncated"))
    omitted = count - (len(stored) - 2)
    assert stored[:cut] == written[:cut]
    assert stored[cut + 1 :] == [f"[{omitted} lines omitted]", *written[cut + omitted :]]
    assert len("".join(stored)) < log_limit.HEAD_CHARS + log_limit.TAIL_CHARS

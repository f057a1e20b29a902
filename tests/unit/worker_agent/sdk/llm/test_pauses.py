"""The pauses after a provider's rate limit."""

from worker_agent.sdk.llm.pauses import ModelPauses


def test_each_model_has_its_own_backoff() -> None:
    """Another model's successes do not restart it, and refusals during a pause do not lengthen it."""
    pauses, now_s = ModelPauses(), 0.0
    for _ in range(10):
        pauses.extend("a", now_s, delay_s := pauses.backoff_s("a", now_s))
        assert pauses.backoff_s("a", now_s) == pauses.left_s("a", now_s) > pauses.left_s("b", now_s) == 0
        pauses.on_success("b")
        now_s += delay_s + 0.001
    assert pauses.backoff_s("a", now_s) > 2 > pauses.backoff_s("b", now_s)
    pauses.on_success("a")
    assert pauses.backoff_s("a", now_s) < 2

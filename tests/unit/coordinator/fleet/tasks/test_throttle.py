"""The throttle's accounts. test_turns.py has its rules as a router applies them."""

from coordinator.fleet.tasks.throttle import Throttle, TurnKind

KIND = TurnKind(owner="w1", task="chat", priority=0, priority_max=0)


def test_a_user_at_their_own_limit_takes_no_credit_from_the_others() -> None:
    throttle = Throttle(lambda: 0.0)
    refused, accepted = (throttle.request_permit(KIND, user) for user in ("ann", "bob"))
    throttle.on_refused(refused, is_user_limit=False)
    throttle.on_accepted(accepted)

    throttle.on_refused(throttle.request_permit(KIND, "busy"), is_user_limit=True)
    assert throttle.request_permit(KIND, "carol").has_paid
    assert not throttle.request_permit(KIND, "dan").has_paid

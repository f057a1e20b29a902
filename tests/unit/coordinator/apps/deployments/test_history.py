"""The replicated history of releases, and where a rollback leads."""

from __future__ import annotations

from coordinator.api.v1.release_pb2 import Release
from coordinator.apps.deployments.history import EARLIER_RELEASES_MAX, rollback_target, with_release


def history_after(*steps: str) -> list[Release]:
    """Each step deploys the files with that hash, or is "back"."""
    history: list[Release] = []
    for number, step in enumerate(steps, 1):
        release = Release(number=number, archive_hash=step)
        if step == "back":
            target = rollback_target(history)
            assert target is not None
            release = Release(number=number, archive_hash=target.archive_hash, copy_of=target.number)
        history = with_release(history, release)
    return history


def test_a_rollback_never_returns_to_what_was_rolled_back() -> None:
    """That holds for two in a row, and with a deployment between them."""
    assert history_after("a", "b", "c", "back", "back")[-1].archive_hash == "a"
    assert history_after("a", "b", "back", "c", "back")[-1].archive_hash == "a"
    assert rollback_target(history_after("a", "b", "back")) is None


def test_code_that_is_deployed_again_counts_again() -> None:
    """Its fault may have been a missing library."""
    assert history_after("a", "b", "back", "b", "c", "back")[-1].archive_hash == "b"


def test_changes_of_variables_do_not_push_out_earlier_code() -> None:
    """Each is a release with the same files."""
    history = history_after("a", *["b"] * 30, "back")
    assert history[-1].archive_hash == "a"
    assert len(history) == 1 + EARLIER_RELEASES_MAX


def test_trying_a_bad_release_again_keeps_the_good_one_as_the_target() -> None:
    """It is deployed by its number, like a rollback, but is none."""
    history = with_release(history_after("a", "b", "back"), Release(number=4, archive_hash="b", copy_of=2))
    assert rollback_target(history) == history[-2]


def test_a_change_of_the_model_alone_can_be_rolled_back() -> None:
    """The [llm] table is part of a release."""
    history = with_release(history_after("a"), Release(number=2, archive_hash="a", llm='{"model": "new"}'))
    assert rollback_target(history) == history[0]


def test_deploying_the_current_release_again_is_no_rollback() -> None:
    """That is how a variable is changed."""
    history = with_release(history_after("a"), Release(number=2, archive_hash="a", copy_of=1))
    assert not any(each.is_rolled_back for each in history)


def test_a_rollback_skips_a_removal() -> None:
    """Nobody knows what the workers' disks hold by now."""
    history = [*history_after("a"), Release(number=2, is_removal=True), Release(number=3, archive_hash="b")]
    assert rollback_target(history) == history[0]


def test_a_rollback_does_not_modify_the_earlier_history() -> None:
    """Its records belong to a state that others may be reading."""
    history = history_after("a", "b")
    with_release(history, Release(number=3, archive_hash="a", copy_of=1))
    assert history == history_after("a", "b")

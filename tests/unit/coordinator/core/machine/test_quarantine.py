"""Detection of a shard that crashes its workers: examples and accuracy."""

from __future__ import annotations

import random
from collections.abc import Iterator

import pytest

from coordinator.common.model import LostPrimary, WallMs
from coordinator.core.machine.quarantine import LOSSES_KEPT, culprit

SERIES = 100
WORKERS, SHARDS = 5, 128
RANDOM_LOSSES = 12


def losses(*shards: str) -> dict[int, list[LostPrimary]]:
    """Build the losses per shard. Each character is a lost primary, or "-" for a loss that spared this shard."""
    return {
        number: [LostPrimary(name, WallMs(at)) for at, name in enumerate(shard) if name != "-"]
        for number, shard in enumerate(shards)
    }


@pytest.mark.parametrize(
    ("shards", "expected"),
    [
        (("abc",), 0),
        (("a--", "abc", "--c"), 1),
        (("ab", "--"), None),
        (("aaaaa", "a----"), None),
        (("abc", "abc"), None),
        (("abc", "-bc"), None),
        (("abca", "-bc-"), 0),
        (("-abc", "d---"), None),
        (("ab-c", "--b-"), None),
    ],
    ids=[
        "the only shard",
        "alone with all three",
        "two workers are too few",
        "one worker again and again",
        "two were with all",
        "another missed only one",
        "one more loss tells them apart",
        "it was elsewhere at the first loss",
        "it was elsewhere in between",
    ],
)
def test_shard_is_blamed_only_if_involved_in_every_loss(shards: tuple[str, ...], expected: int | None) -> None:
    """A shard is blamed only if it was involved in every loss and each other shard missed at least two."""
    assert culprit(losses(*shards), 3) == expected


def test_the_latest_losses_count() -> None:
    """A loss older than the latest LOSSES_KEPT no longer clears a shard that was not involved."""
    event_log = "abc" * LOSSES_KEPT
    assert culprit(losses("-" + event_log[: LOSSES_KEPT - 1], "d"), 3) is None
    assert culprit(losses("-" + event_log[:LOSSES_KEPT], "d"), 3) == 0


def series(rng: random.Random, *, is_guilty: bool) -> Iterator[dict[int, list[LostPrimary]]]:
    """Yield the losses as workers fail one by one, at random or always as the primary of shard 0."""
    names = range(WORKERS)
    replicas = [rng.sample(names, 2) for _ in range(SHARDS)]
    found: dict[int, list[LostPrimary]] = {number: [] for number in range(SHARDS)}
    for at in range(RANDOM_LOSSES):
        lost = replicas[0][0] if is_guilty else rng.choice(names)
        for number, (primary, secondary) in enumerate(replicas):
            if primary == lost:
                found[number].append(LostPrimary(str(lost), WallMs(at)))
            if lost in (primary, secondary):
                other = secondary if primary == lost else primary
                replicas[number] = [other, rng.choice([name for name in names if name != other])]
        yield found


def test_quarantine_finds_a_faulty_shard_and_rarely_a_healthy_one() -> None:
    """A dozen random worker losses rarely quarantine a shard; a dozen caused by one shard always do."""
    rng = random.Random(1)
    blamed = sum(any(culprit(found, 3) is not None for found in series(rng, is_guilty=False)) for _ in range(SERIES))
    guilty = [
        next((who for found in series(rng, is_guilty=True) if (who := culprit(found, 3)) is not None), None)
        for _ in range(SERIES)
    ]
    assert blamed <= 0.05 * SERIES
    assert guilty == [0] * SERIES

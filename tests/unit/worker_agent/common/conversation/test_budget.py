"""How much of a conversation a model gets."""

import random

import pytest

from worker_agent.common.conversation.budget import count_to_summarize, fair_share, first_kept, shorten, text_tokens


def test_a_growing_history_fits_and_rarely_changes_its_start() -> None:
    generator = random.Random(1)
    sizes = [generator.randint(20, 180) for _ in range(2_000)]
    starts = [3 * index + 1 for index in range(len(sizes))]
    cuts = []
    for length in range(200, len(sizes)):
        first = first_kept(starts[:length], sizes[:length], 10_000)
        assert 4_800 <= sum(sizes[first:length]) <= 10_000
        cuts.append(first)
    assert cuts == sorted(cuts)
    assert len(set(cuts)) < len(cuts) / 20


@pytest.mark.parametrize(("sizes", "first"), [([], 0), ([5, 5], 0), ([5, 9], 1), ([5, 11], 2)])
def test_the_last_turn_is_kept_if_it_fits(sizes: list[int], first: int) -> None:
    assert first_kept(range(len(sizes)), sizes, 10) == first


@pytest.mark.parametrize(
    ("sizes", "count"), [([10] * 110, 85), ([100] * 11, 7), ([200] * 6, 4), ([100, 100, 2_000], 3)]
)
def test_a_summary_leaves_a_quarter_and_the_last_turns_that_fit(sizes: list[int], count: int) -> None:
    assert count_to_summarize(sizes, 1_000) == count


def test_a_shortened_text_keeps_both_ends_and_says_so() -> None:
    text = shorten("start" + "語" * 10_000 + "end", 100)
    assert (text[:5], text[-3:], "left out" in text) == ("start", "end", True)
    assert text_tokens(text) <= 100


def test_only_the_longest_texts_are_shortened() -> None:
    assert fair_share([100, 5_000, 9_000], 1_100) == 500

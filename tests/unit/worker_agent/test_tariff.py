"""Which numbers are called or texted, and how many segments a text has."""

import pytest

from worker_agent import PermanentError
from worker_agent.channels.tariff import SEGMENT, Tariff, count_segments


def tariff(countries: list[str] | None = None) -> Tariff:
    return Tariff("+12025550100", countries=countries, price_usd=None, defaults=SEGMENT)


@pytest.mark.parametrize(
    ("number", "problem"),
    [
        ("+88216123456", "no country"),
        ("Anonymous", "no country"),
        ("+18762101234", "in JM"),
        ("+447400123456", "in GB"),
        ("+19002345678", "premium"),
    ],
)
def test_only_ordinary_numbers_of_the_own_country_are_allowed(number: str, problem: str) -> None:
    """Other countries share the prefix +1."""
    with pytest.raises(PermanentError, match=problem):
        tariff().check(number)


def test_the_operator_lists_further_countries() -> None:
    """They cost more, and a wrong code is refused at once."""
    tariff().check("whatsapp:+14155550123")
    tariff(["US", "GB"]).check("+447400123456")
    assert tariff().price_usd("+447400123456") > tariff().price_usd("+14155550123")
    with pytest.raises(ValueError, match="ISO codes"):
        tariff(["UK"])


def test_segments_depend_on_the_alphabet() -> None:
    """A bracket counts twice only in the GSM alphabet, and an emoji always does."""
    texts = ["é" * 160, "a" * 161, "a" * 307, "[" * 81, "[" * 69 + "ж", "a" * 69 + "🙂"]
    assert list(map(count_segments, texts)) == [1, 2, 3, 2, 1, 2]

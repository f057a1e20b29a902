"""Which phone numbers may be called or texted, and what that costs. Pure."""

from __future__ import annotations

import math
from collections.abc import Collection
from typing import TYPE_CHECKING, NamedTuple

from coordinator.common.model.extras import requires_extra
from worker_agent.errors import PermanentError

if TYPE_CHECKING:
    from phonenumbers import PhoneNumber

_GSM_BASIC = frozenset(
    "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789 \r\n!\"#$%&'()*+,-./:;<=>?@_"
    "£¥¤§¡¿èéùìòÇØøÅåÆæßÉÄÖÑÜäöñüàΔΦΓΛΩΠΨΣΘΞ"
)
_GSM_EXTENDED = frozenset("^{}\\[~]|€\f")
"""The characters of the GSM extension table. Each counts as two characters in an SMS."""
_GSM = _GSM_BASIC | _GSM_EXTENDED


class DefaultPrices(NamedTuple):
    """Estimated prices of an SMS segment or a call minute. Twilio reports the real price only some time afterwards."""

    us_and_canada_usd: float
    elsewhere_usd: float


SEGMENT = DefaultPrices(0.013, 0.10)
"""The default prices of one SMS segment, including the carrier's fee."""
MINUTE = DefaultPrices(0.10, 0.25)
"""The default prices of one call minute, including ConversationRelay's speech."""


class Tariff:
    """The destinations and the price of one Twilio number. Without `countries`, that is the number's own country."""

    def __init__(
        self, number: str, *, countries: Collection[str] | None, price_usd: float | None, defaults: DefaultPrices
    ) -> None:
        with requires_extra("webhooks", "Twilio"):
            import phonenumbers
        if countries is None:
            if not _country_of(number):
                raise ValueError(f'cannot tell the country of the number {number!r}; pass countries, such as ["US"]')
            countries = [_country_of(number)]
        if not phonenumbers.SUPPORTED_REGIONS.issuperset(countries):
            raise ValueError(f'invalid countries {countries!r}; use a list of ISO codes, such as ["US", "GB"]')
        if price_usd is not None and not 0 <= price_usd < math.inf:
            raise ValueError(f"invalid price {price_usd!r}; use an amount of US dollars, such as 0.01")
        self._countries = frozenset(countries)
        self._price_usd = price_usd
        self._defaults = defaults

    def price_usd(self, number: str) -> float:
        """Return the price of a segment or a minute."""
        if self._price_usd is not None:
            return self._price_usd
        if _country_of(number) in ("US", "CA"):
            return self._defaults.us_and_canada_usd
        return self._defaults.elsewhere_usd

    def check(self, number: str) -> None:
        """Raise PermanentError unless a number may be called or texted. Its owner may get a share of what we pay."""
        from phonenumbers import PhoneNumberType, number_type

        parsed = _parse(number)
        country = _country_of(number)
        if parsed is None or not country:
            raise PermanentError("the number belongs to no country, and such numbers are never called or texted")
        if country not in self._countries:
            raise PermanentError(f"the number is in {country}; to allow that, add it to the channel's `countries`")
        if number_type(parsed) == PhoneNumberType.PREMIUM_RATE:
            raise PermanentError("the number has a premium rate, and such numbers are never called or texted")


def is_gsm(text: str) -> bool:
    """Return whether a text has only characters of the GSM alphabet, which fits 160 of them into a segment."""
    return _GSM.issuperset(text)


def count_segments(text: str) -> int:
    """Return how many SMS a text is billed as. One character outside the GSM alphabet changes the encoding of all."""
    if is_gsm(text):
        length = len(text) + sum(map(text.count, _GSM_EXTENDED))
        return 1 if length <= 160 else math.ceil(length / 153)
    length = len(text.encode("utf-16-le", errors="replace")) // 2
    return 1 if length <= 70 else math.ceil(length / 67)


def _country_of(number: str) -> str:
    """Return an ISO code, or "" as for a satellite network. The prefix is not enough: +1 876 is Jamaica."""
    import phonenumbers

    parsed = _parse(number)
    if parsed is None:
        return ""
    # An area code that is newer than the library counts for the main country of its prefix.
    main_country = phonenumbers.region_code_for_country_code(parsed.country_code or 0)
    country = phonenumbers.region_code_for_number(parsed) or main_country
    return country if country in phonenumbers.SUPPORTED_REGIONS else ""


def _parse(number: str) -> PhoneNumber | None:
    import phonenumbers

    try:
        return phonenumbers.parse(number)
    except phonenumbers.NumberParseException:
        return None

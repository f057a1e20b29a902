"""Format durations, times, sizes, hashes and percentages for display."""

from __future__ import annotations

import datetime
import math
from collections.abc import Sequence

from google.protobuf.descriptor import EnumDescriptor

NOTHING = "-"
"""The placeholder for an empty cell. It keeps the column count stable for scripts."""

_STEPS_S = (("d", 86_400), ("h", 3_600), ("m", 60), ("s", 1))


def duration(seconds: float) -> str:
    """Format a duration with its two largest units: "3d4h", "12m5s", "4.2s", "850ms"."""
    if seconds < 0:
        return "-" + duration(-seconds)
    if seconds < 1:
        return f"{round(seconds * 1_000)}ms"
    if seconds < 10:
        return f"{seconds:.1f}s"
    rest = int(seconds)
    parts: list[str] = []
    for unit, size_s in _STEPS_S:
        count, rest = divmod(rest, size_s)
        if count or parts:
            parts.append(f"{count}{unit}" if count else "")
        if len(parts) == 2:
            break
    return "".join(parts)


def age(since_unix_ms: int, now_unix_ms: int) -> str:
    """Format the time elapsed since a timestamp, or "-" if it is unset."""
    if since_unix_ms == 0:
        return NOTHING
    return duration(max(0, now_unix_ms - since_unix_ms) / 1_000)


def ahead(at_unix_ms: int, now_unix_ms: int) -> str:
    """Format the time until a timestamp: "in 4m5s", or "now" if it has passed."""
    left_s = (at_unix_ms - now_unix_ms) / 1_000
    return f"in {duration(left_s)}" if left_s >= 1 else "now"


def local_time(at_unix_ms: int, zone: datetime.tzinfo | None = None) -> str:
    """Format a timestamp in `zone` (local by default) with its UTC offset, or "-" if it is unset."""
    if at_unix_ms == 0:
        return NOTHING
    moment = datetime.datetime.fromtimestamp(at_unix_ms / 1_000, datetime.UTC).astimezone(zone)
    return moment.isoformat(sep=" ", timespec="seconds")


def hash_text(value: int) -> str:
    """Format a key hash as 16 hexadecimal digits. Use `range_text` for upper bounds, where 0 means 2^64."""
    return f"{value:016x}"


def range_text(lo: int, hi: int) -> str:
    """Format a hash range with inclusive bounds: "0000000000000000..00ffffffffffffff"."""
    return f"{hash_text(lo)}..{hash_text((hi or 1 << 64) - 1)}"


def share(lo: int, hi: int) -> float:
    """Return the fraction of the key space that a range covers."""
    return float(((hi or 1 << 64) - lo) / (1 << 64))


def percent(part: float) -> str:
    """Format a fraction as a percentage: "0.39%", "12.5%", "100%"."""
    value = part * 100
    return f"{value:.2f}%" if value < 10 else f"{value:.1f}%" if value < 99.95 else f"{value:.0f}%"


def size(byte_count: float) -> str:
    """Format a size in binary units: "512 B", "1.5 KiB", "20 MiB"."""
    value = float(byte_count)
    for unit in ("B", "KiB", "MiB", "GiB"):
        if value < 1_024:
            return f"{value:.0f} {unit}" if unit == "B" or value >= 10 else f"{value:.1f} {unit}"
        value /= 1_024
    return f"{value:.1f} TiB"


def money(usd: float | None, unpriced_calls: float = 0) -> str:
    """Format US dollars: "$1,204.50", "$0.00173", "unknown", or "$2.10 + unknown" if some calls have no price."""
    if usd is None or (unpriced_calls and not usd):
        return "unknown"
    decimals = 2 if usd >= 0.1 or usd <= 0 else 2 - math.floor(math.log10(usd))
    return f"${usd:,.{decimals}f}" + " + unknown" * bool(unpriced_calls)


def names(ids: Sequence[str]) -> str:
    """Join names with commas, or return "-" if there are none."""
    return ", ".join(ids) or NOTHING


def enum_name(descriptor: EnumDescriptor, number: int) -> str:
    """Return an enum value's short name ("active" for NODE_STATE_ACTIVE), or its number if it is unknown."""
    value = descriptor.values_by_number.get(number)
    if value is None:
        return str(number)
    # Every value starts with the name of its enum and an underscore; the zero value is ..._UNSPECIFIED.
    zero = descriptor.values_by_number[0].name
    return value.name.removeprefix(zero.removesuffix("UNSPECIFIED")).lower()


def word(state: str) -> str:
    """Format a record's state or policy with spaces instead of underscores: "timed out"."""
    return state.replace("_", " ") or "unspecified"

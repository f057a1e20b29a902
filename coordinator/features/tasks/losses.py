"""Report the parts of a value that its JSON lacks, where the reader would get a wrong value without an error.

That is an error in `AppTester` and `clusterctl dev`. Elsewhere it is a warning, because the reader may not need the
part, and because a task that waits across an upgrade must go on.
"""

from __future__ import annotations

import warnings
from contextlib import suppress
from contextvars import ContextVar
from datetime import datetime
from typing import Any
from zoneinfo import ZoneInfo

from coordinator.features.tasks.unset_fields import inner_values

refuses_losses = ContextVar("refuses_losses", default=False)
"""Whether a loss is an error."""


def report_losses(value: object) -> None:
    """Warn about a loss at any depth of a value, or raise ValueError if `refuses_losses` is set."""
    seen: set[int] = set()
    parts = [value]
    for part in parts:  # The list grows on the way.
        if id(part) in seen:
            continue
        seen.add(id(part))
        problem = _describe_loss(part)
        if problem and refuses_losses.get():
            raise ValueError(problem)
        if problem:
            warnings.warn(problem, RuntimeWarning, stacklevel=1)
        parts += inner_values(part).values()


def _describe_loss(part: Any) -> str:
    if isinstance(part, datetime):
        return _describe_lost_zone(part)
    return ""


def _describe_lost_zone(moment: datetime) -> str:
    zone = named_zone(moment)
    if zone is None:
        return ""
    january = datetime(moment.year, 1, 1)
    july = datetime(moment.year, 7, 1)
    if zone.utcoffset(january) == zone.utcoffset(july):
        return ""
    return (
        f"a datetime in {zone.key} keeps only its offset in JSON, so the reader's arithmetic would ignore daylight "
        "saving; convert it with astimezone(UTC) or isoformat(), and add the zone's name if the reader needs it"
    )


def named_zone(moment: datetime) -> ZoneInfo | None:
    """Return the IANA zone of a datetime, also if it is one of pytz or dateutil. None means that it has no name."""
    zone = moment.tzinfo
    if isinstance(zone, ZoneInfo):
        return zone if zone.key else None
    # Pytz has the name. Dateutil has only the file, such as "/usr/share/zoneinfo/Europe/Oslo".
    source = getattr(zone, "zone", None) or getattr(zone, "_filename", None)
    if isinstance(source, str):
        with suppress(LookupError, OSError, ValueError):
            found = ZoneInfo(source.rpartition("zoneinfo/")[2])
            if moment.replace(tzinfo=found).utcoffset() == moment.utcoffset():  # Otherwise it would be another instant.
                return found
    return None

"""Sum the tokens and costs of model calls from the usage history. No I/O."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from coordinator.api.v1.quota_pb2 import ModelUsage, ReserveQuota
from coordinator.common.model.errors import InvalidRequest
from coordinator.common.model.keys import SYSTEM_PREFIX
from coordinator.common.model.usage import Usage
from coordinator.fleet.quotas.model import check_amount

DIMENSIONS = ("day", "user", "task", "model")
COUNTERS = tuple(field.name for field in ModelUsage.DESCRIPTOR.fields)
ERASED_USER = f"{SYSTEM_PREFIX}erased"
"""Takes over the history of erased users, so that the totals stay right."""
NAME_CHARS_MAX = 200


def check_model(model: object) -> None:
    """Raise InvalidRequest unless the name of a model can label the usage history."""
    if not isinstance(model, str) or len(model) > NAME_CHARS_MAX or not model.isprintable():
        raise InvalidRequest(f"invalid model {model!r:.60}; use a name of up to {NAME_CHARS_MAX} printable characters")


def usage_of_total(tokens: float, cost_usd: float | None, is_estimate: bool = False) -> Usage:
    """Describe a call that the application meters itself. Its tokens count as input. Raises InvalidRequest."""
    check_amount("tokens", tokens)
    if cost_usd is not None:
        check_amount("cost_usd", cost_usd)
    return Usage(tokens, cost_usd=cost_usd if tokens else cost_usd or 0, is_estimate=is_estimate)


def add_model_call(request: ReserveQuota, tokens: float, cost_usd: float | None) -> None:
    """Make a request reserve one model request, one concurrent call, and its tokens and cost."""
    request.spend["requests"] = 1
    request.hold["concurrency"] = 1
    request.hold["tokens"] = tokens
    if cost_usd:
        request.hold["usd"] = cost_usd


@dataclass(frozen=True)
class UsageTotal:
    """The sum over a group of model calls. A label is empty if the calls have none, or are not grouped by it."""

    day: str = ""
    """The UTC date on which they started, as YYYY-MM-DD."""
    user: str = ""
    task: str = ""
    model: str = ""
    calls: int = 0
    input_tokens: int = 0
    """Includes the cached ones."""
    cached_tokens: int = 0
    output_tokens: int = 0
    cost_usd: float | None = 0
    """What was charged: for an unpriced call, what it had reserved. None if that is 0 and all calls are unpriced."""
    unpriced_calls: int = 0
    estimated_calls: int = 0
    """Calls whose tokens the provider did not count, such as cancelled streams."""

    @classmethod
    def of(cls, parts: Iterable[ModelUsage | UsageTotal], *labels: str) -> UsageTotal:
        """Add up usage. `labels` are the result's values for the first fields in DIMENSIONS, in that order."""
        listed = list(parts)
        sums = {name: sum(getattr(part, name) or 0 for part in listed) for name in COUNTERS}
        is_unknown = 0 < sums["calls"] == sums["unpriced_calls"] and not sums["cost_usd"]
        fields: dict[str, Any] = {name: round(value) for name, value in sums.items()}
        fields.update(zip(DIMENSIONS, labels, strict=False))
        fields["cost_usd"] = None if is_unknown else round(sums["cost_usd"], 10)
        return cls(**fields)

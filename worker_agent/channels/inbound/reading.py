"""Read one update so that, whatever is in it, the others go on.

A provider repeats an update until it is confirmed, and holds back the later ones. So an error that depends only on the
update must not reach the provider, or the task that polls.
"""

from __future__ import annotations

import json
import logging
import re
from collections.abc import Callable

import msgspec

from coordinator.fleet.tasks.payloads import to_plain
from worker_agent.channels.model import Incoming

_SURROGATE = re.compile(r"[\ud800-\udfff]")
_log = logging.getLogger(__name__)


def read_or_skip(channel: str, parse: Callable[[], Incoming | None]) -> Incoming | None:
    """Return what `parse` returns, in a form that the task `route` accepts. Log any error, and return None."""
    try:
        message = parse()
        if message is None:
            return None
        encoded = json.dumps(to_plain(message), ensure_ascii=False)
        # Half of an emoji, as in a quotation that was cut, cannot be stored. The rest of the message still counts.
        return msgspec.json.decode(_SURROGATE.sub("\ufffd", encoded), type=Incoming)
    except Exception as error:
        _log.warning(
            "channel %s skipped an update that it cannot read: %s: %.200a", channel, type(error).__name__, str(error)
        )
        return None

"""Find free loopback ports for daemons that start a moment later.

The range lies below the ephemeral ports (32768 and up on Linux, 49152 and up elsewhere), so no outgoing connection
can take a port before the daemon binds it. Each search starts at a random port to keep concurrent callers apart,
and skips the ports that this process returned recently, because their daemons may not be listening yet.
"""

from __future__ import annotations

import random
import socket
from collections import deque
from itertools import chain, islice

FIRST, LAST = 10_000, 31_999

_recent: deque[int] = deque(maxlen=256)


def free_ports(count: int) -> list[int]:
    """Return `count` distinct ports that are free for both TCP and UDP. Raises OSError if there are too few."""
    start = random.SystemRandom().randint(FIRST, LAST)
    found = list(islice(filter(_is_free, chain(range(start, LAST + 1), range(FIRST, start))), count))
    if len(found) < count:
        raise OSError(f"need {count} free ports between {FIRST} and {LAST}, found {len(found)}")
    _recent.extend(found)
    return found


def _is_free(port: int) -> bool:
    if port in _recent:
        return False
    for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
        with socket.socket(socket.AF_INET, kind) as probe:
            try:
                probe.bind(("127.0.0.1", port))
            except OSError:
                return False
    return True

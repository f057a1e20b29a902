"""Draw the hash ring as SVG paths. Pure."""

from __future__ import annotations

import math
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Sequence
from itertools import groupby

from coordinator.api.records import Shard

RADIUS = 100
SEGMENTS = 512
"""The number of equal arcs, of about two pixels each, in which the hash ring is drawn.

An arc shows the shard at its start, so narrower shards may be skipped. This bounds the size of the page.
"""


def owner_paths(shards: Sequence[Shard]) -> dict[str, str]:
    """Return, by worker id, the SVG path of the hash ranges of which it is the primary, clockwise from the top.

    The shards must be sorted and cover the hash space.
    """
    starts = [shard.lo for shard in shards]
    paths: defaultdict[str, str] = defaultdict(str)

    def owner_and_half(segment: int) -> tuple[str, bool]:
        # One SVG arc cannot be a full circle.
        return shards[bisect_right(starts, (segment << 64) // SEGMENTS) - 1].primary, segment < SEGMENTS // 2

    for (owner, _), group in groupby(range(SEGMENTS if shards else 0), owner_and_half):
        run = list(group)
        paths[owner] += f"M{_point(run[0])}A{RADIUS} {RADIUS} 0 0 1 {_point(run[-1] + 1)}"
    return dict(paths)


def _point(segment: int) -> str:
    angle = math.tau * segment / SEGMENTS
    return f"{RADIUS * math.sin(angle):.2f} {-RADIUS * math.cos(angle):.2f}"

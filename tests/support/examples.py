"""How many examples a property test draws."""

from __future__ import annotations

import os

from tools.dev.run_tests import SERVERS


def examples(count: int) -> int:
    """Return `count`, or a quarter of it in the default tier, which draws new examples in each of its many runs."""
    return max(1, count // 4) if os.environ.get(SERVERS) == "forbidden" else count

"""Compute for half of every period, until the parent exits. Usage: PARENT_ID. slowdown.py makes it a real-time task."""

import os
import sys
import time

SHARE = 0.5
PERIOD_S = 0.0019
"""Far shorter than any delay that we judge. It divides neither the kernel's tick nor the period of a CPU quota, so
neither always falls into the same half."""


def take(parent_id: int) -> None:
    """Start each period at the same instant as the other cores' takers, so that no process escapes by moving."""
    owed_until_s = time.thread_time()
    while os.getppid() == parent_id:
        # Sleeping and waking cost CPU time too, and this counts it.
        owed_until_s += SHARE * PERIOD_S
        while time.thread_time() < owed_until_s:
            pass
        time.sleep(PERIOD_S - time.monotonic() % PERIOD_S)


if __name__ == "__main__":
    take(int(sys.argv[1]))

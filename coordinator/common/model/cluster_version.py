"""The cluster version, which names the messages and stored forms that every daemon of a cluster understands."""

import re

CLUSTER_VERSION = 3
"""The highest cluster version that this software supports.

A release raises it if it adds or changes a Raft command, a message between daemons, or a stored form.
"""
WORKERS_VERSION_MIN = 3
"""The first cluster version that workers report and are told. Lower ones concern only the masters."""
RELEASE_MIN = (0, 2)
"""The oldest minor release whose running daemons work beside this one. Stored data of every release opens."""
CLUSTER_VERSION_MIN = 2
"""The cluster version that every daemon from RELEASE_MIN on supports."""


def release_problem(daemon: str, version: str) -> str:
    """Return an error message if a running daemon's release is too old for this one, otherwise an empty string.

    Args:
        daemon: Its role and id, such as "master m1".
        version: What it has reported, such as "0.2.0+5d41402a". Empty if it has not answered.
    """
    numbers = re.match(r"(\d{1,9})\.(\d{1,9})\.", version)
    if numbers is None or (int(numbers[1]), int(numbers[2])) >= RELEASE_MIN:
        return ""
    oldest = f"{RELEASE_MIN[0]}.{RELEASE_MIN[1]}.0"
    return (
        f"{daemon} runs release {version}, which is too old for a rolling upgrade to this one; "
        f"upgrade every daemon to {oldest} first, or stop them all before you upgrade"
    )

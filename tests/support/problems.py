"""The problems that a test is responsible for."""

import re

from coordinator.client import ClusterClient


def own_problems(client: ClusterClient) -> list[str]:
    """Return the status's problems, except for the alerts about a host that other tests may be saturating."""
    return [each for each in client.status().problems if not re.search(r"alert \w+_usage\b", each)]

"""Find the worker that owns a user: the primary of the user's shard."""

from coordinator.client import ClusterClient
from tests.support.cluster import unique_name


def owner_of(client: ClusterClient, user: str) -> str:
    """Return the id of the worker that owns a user."""
    return client.shards.locate([user]).locations[0].primary


def spread_users(client: ClusterClient, per_owner: int = 1) -> list[str]:
    """Return new users, `per_owner` for each worker that is a primary. The owners alternate."""
    by_owner: dict[str, list[str]] = {}
    for place in client.shards.locate([unique_name("user") for _ in range(200)]).locations:
        by_owner.setdefault(place.primary, []).append(place.key)
    return [users[index] for index in range(per_owner) for users in by_owner.values()]


def neighbours(client: ClusterClient, user: str, count: int) -> list[str]:
    """Return new users whose tasks have the same owner as a user's."""
    own, *others = client.shards.locate([user, *(unique_name("user") for _ in range(200))]).locations
    return [place.key for place in others if place.primary == own.primary][:count]

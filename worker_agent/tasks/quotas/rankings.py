"""The users who have used the most of a resource today. No I/O.

A user's score only grows, so keeping the largest scores is exact, and needs no scan of the accounts. An operator's
reset is the exception: the place that it frees stays empty until another user qualifies.
"""

from __future__ import annotations

from typing import NamedTuple

from coordinator.fleet.quotas.model import TOP_USERS_MAX


class Score(NamedTuple):
    """A user's use on their latest day. Any use today outranks all of yesterday's."""

    day: int
    """The UTC day, as the number of days since the Unix epoch."""
    amount: float


class Ranking:
    """The top users of one resource."""

    def __init__(self, resource: str) -> None:
        self.prefix = "state/top/" if resource == "tokens" else f"state/top-{resource}/"
        self._scores: dict[str, Score] = {}
        self._last_dropped = Score(0, 0)

    def recover(self, key: str, row: bytes) -> None:
        """Load a stored row from under `prefix`."""
        day, amount = row.split()
        self._scores[key.removeprefix(self.prefix)] = Score(int(day), float(amount))

    def users(self, day: int) -> list[str]:
        """Return the top users of a day, the heaviest first."""
        users = [user for user, score in self._scores.items() if score.day >= day]
        return sorted(users, key=lambda user: (-self._scores[user].amount, user))

    def remove(self, user: str) -> dict[str, bytes | None]:
        """Forget a user's score, and return the rows to write."""
        return {self.prefix + user: None} if self._scores.pop(user, None) else {}

    def update(self, user: str, score: Score) -> dict[str, bytes | None]:
        """Take a user's new score, and return the rows to write. None deletes a row."""
        if score <= self._scores.get(user, self._last_dropped):
            return {}
        self._scores[user] = score
        rows: dict[str, bytes | None] = {self.prefix + user: f"{score.day} {score.amount}".encode()}
        if len(self._scores) > TOP_USERS_MAX:
            lightest = min(self._scores, key=self._scores.__getitem__)
            self._last_dropped = self._scores.pop(lightest)
            rows[self.prefix + lightest] = None
        return rows

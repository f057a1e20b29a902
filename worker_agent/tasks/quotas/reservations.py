"""The ledger's open reservations, and their rows. No I/O."""

from __future__ import annotations

from typing import NamedTuple

from msgspec import json

from coordinator.common.model.errors import RefusalReason, Refused
from coordinator.fleet.quotas.policy import Amounts, Subject
from worker_agent.tasks.quotas.history import NOTHING, Counts, Labels

OPEN = "state/open/"


class Reservation(NamedTuple):
    """An open reservation. It is stored as a JSON array, so the order of the fields is fixed."""

    expires_ms: int
    ttl_ms: int
    hold: Amounts
    subjects: list[Subject]
    """The subjects whose accounts the reservation counts against. The first is the user, if there is one."""
    labels: Labels | None = None
    """The labels under which a paid call is counted in the usage history, or None for any other reservation."""
    counts: Counts = NOTHING
    """What a paid call has used so far."""
    has_expired: bool = False
    """Whether the reservation has expired, and is kept only for a late settlement.

    It then holds nothing, and its `counts` have been charged.
    """
    task_id: str = ""
    claimed_unix_ms: int = 0
    """When the attempt that made the reservation was claimed. It tells a task's earlier attempts from later ones."""


class OpenReservations:
    """All open reservations, in memory, and their unwritten rows.

    Read `by_id`, and change it with `put` and `remove`.
    """

    def __init__(self) -> None:
        self.by_id: dict[str, Reservation] = {}
        self._ids_by_task: dict[str, set[str]] = {}
        self._rows: dict[str, bytes | None] = {}

    def recover(self, key: str, row: bytes) -> None:
        """Load a stored row from under `OPEN`."""
        stored = Reservation(*json.decode(row))
        reservation = stored._replace(
            subjects=[Subject(*each) for each in stored.subjects],
            labels=Labels(*stored.labels) if stored.labels else None,
            counts=Counts(*stored.counts),
        )
        self._index(key.removeprefix(OPEN), reservation)

    def find(self, reservation_id: str) -> Reservation:
        """Return a reservation. Raises Refused."""
        if reservation_id not in self.by_id:
            message = f"reservation {reservation_id!r} is not open; it was settled or has expired"
            raise Refused(RefusalReason.NOT_FOUND, message)
        return self.by_id[reservation_id]

    def of_earlier_attempts(self, task_id: str, claimed_unix_ms: int) -> list[str]:
        """Return the ids of a task's unexpired reservations from attempts claimed before `claimed_unix_ms`."""
        earlier = []
        for reservation_id in sorted(self._ids_by_task.get(task_id, ())):
            reservation = self.by_id[reservation_id]
            if reservation.claimed_unix_ms < claimed_unix_ms and not reservation.has_expired:
                earlier.append(reservation_id)
        return earlier

    def put(self, reservation_id: str, reservation: Reservation) -> None:
        """Add or replace a reservation."""
        self._index(reservation_id, reservation)
        self._rows[OPEN + reservation_id] = json.encode(reservation)

    def remove(self, reservation_id: str) -> Reservation:
        """Delete a reservation, and return it."""
        reservation = self.by_id.pop(reservation_id)
        self._rows[OPEN + reservation_id] = None
        if reservation.task_id:
            ids_of_task = self._ids_by_task[reservation.task_id]
            ids_of_task.remove(reservation_id)
            if not ids_of_task:
                del self._ids_by_task[reservation.task_id]
        return reservation

    def take_rows(self) -> dict[str, bytes | None]:
        """Return the rows that have changed since the last call. None deletes a row."""
        rows = self._rows
        self._rows = {}
        return rows

    def _index(self, reservation_id: str, reservation: Reservation) -> None:
        self.by_id[reservation_id] = reservation
        if reservation.task_id:
            self._ids_by_task.setdefault(reservation.task_id, set()).add(reservation_id)

"""Stop attempts that a leader declared lost but a worker still runs."""

from __future__ import annotations

from collections.abc import Iterable

from coordinator.core.control.interface import Action
from coordinator.core.machine.state import State
from coordinator.features.cron.actions import StopLaunch
from coordinator.features.cron.launches.reports import was_abandoned
from coordinator.features.cron.machine.tables import LAUNCHES, LaunchKey


class AbandonedAttempts:
    """Tracks stop requests so that each is sent once per session. Not replicated."""

    def __init__(self) -> None:
        self._sent: dict[str, tuple[int, set[tuple[LaunchKey, int]]]] = {}
        """(session id, attempts that were told to stop but still appear in heartbeats), by worker id."""

    def stops(self, state: State, session: int, node_id: str, listed: Iterable[tuple[LaunchKey, int]]) -> list[Action]:
        """Return new stop requests for the abandoned attempts listed in a heartbeat."""
        sent_session, sent = self._sent.pop(node_id, (session, set()))
        sent = sent & set(listed) if sent_session == session else set()
        launches = LAUNCHES.of(state)
        new = [(key, attempt) for key, attempt in listed if (key, attempt) not in sent and key in launches]
        new = [(key, attempt) for key, attempt in new if was_abandoned(launches[key], attempt)]
        if sent or new:
            self._sent[node_id] = (session, sent | set(new))
        return [StopLaunch(node_id, *key, attempt, f"attempt {attempt} was abandoned") for key, attempt in new]

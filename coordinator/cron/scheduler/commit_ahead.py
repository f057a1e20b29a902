"""Launches that are decided a little before they are due, so that their runs start on time. Pure.

Committing an intent by a majority, ordering it and noting it on the worker's disk take milliseconds, on busy machines
some tens of them, and an election half a second. None of that has to come after the due time: the launch is committed
`commit_ahead_s` before, the order says how long it is until then, and the worker starts the run when that is over. It
counts on its monotonic clock from the moment at which the order came, so its wall clock does not matter.

Invariant: what is decided ahead is what would be decided when it is due. So a time is decided ahead only where nothing
is in its way: no launch of the job that the overlap policy looks at, and a worker with a free slot. Everything else
waits until it is due, and so does every record of a time that is not launched. The same holds for a job that makes one
attempt only (`never`, or `attempts_max = 1`): what a worker has and has not started is lost with it. Such a job has its
slot kept until then, so that it does not come behind less urgent ones. What changes in between:

- A pause takes the launch back: the state machine marks it (machine/launches.py), and its worker is told.
- A job that is deleted has its launch taken back in the same way, by the leader.
- An edit leaves it as it was committed, like everything that was committed before the edit.
- A leader that follows orders it again, with the time that is left then. A worker that stops declines it.

What comes due within a tenth of a second (TOGETHER_MS) is decided in one go, at its beginning: a hundred jobs whose
jitter spreads them over each second cost ten log entries a second, and not a hundred.

Schedules know whole seconds, and `commit_ahead_s` with TOGETHER_MS is one at most, so one time of a job at most is
decided ahead.
"""

from __future__ import annotations

from coordinator.cron.model import Launch, LaunchState
from coordinator.model import WallMs

TOGETHER_MS = 100


def is_ahead(launch: Launch, wall: WallMs) -> bool:
    """True while its worker holds it until it is due."""
    return launch.state is LaunchState.COMMITTED and launch.due_ms > wall


def decide_at_ms(due_ms: WallMs, ahead_ms: int) -> WallMs:
    """When to decide what is due then, if nothing is in its way."""
    return WallMs((due_ms - ahead_ms) // TOGETHER_MS * TOGETHER_MS) if ahead_ms else due_ms


def start_in_ms(launch: Launch, wall: WallMs, ahead_ms: int) -> int:
    """How long after its order a launch is to start. A wall clock that steps back delays nothing by much more."""
    return min(max(0, launch.due_ms - wall), ahead_ms + TOGETHER_MS)

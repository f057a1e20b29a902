"""Decide whether the reply that a framework's agent has got still holds after a conflict on a state key. Pure.

An adapter identifies a model call by its position in the run, so the entry answers it whatever the request is now.

The invariant: the handler never gets a reply to a request that may have held the old value of a key.

1. If the request is the same as before, the reply stands.
2. Otherwise the call is made again, unless a step has followed. That step may have run a tool that the reply asked for,
   or stored the reply in a conversation. Neither can be taken back, so the task fails.
3. The run of a graph is a single step, whose "request" is all that the handler gives it. If that differs, or if a node
   has read the key itself, the task fails too, because the run has stored its checkpoints.
"""

from __future__ import annotations

from worker_agent.errors import StaleRead
from worker_agent.runtime.replay.journal import Journal
from worker_agent.runtime.replay.records import CallRecord

REQUEST_INPUT = "its request"
"""The name in `CallIdentity.inputs` of what an adapter's step sends to a model."""


def must_ask_again(recorded: CallRecord, request: str, journal: Journal) -> bool:
    """Return whether to drop an entry that has a `stale_key`, given the fingerprint of the present request.

    Raises:
        StaleRead: The entry may be outdated, and cannot be replaced.
    """
    conflict = f"another writer changed state key {recorded.stale_key!r}"
    is_same_request = recorded.inputs and recorded.inputs.get(REQUEST_INPUT) == request
    if is_same_request and not recorded.has_read_stale_key:
        return False
    has_run_tools = recorded.role == "effect"  # As the one step of a whole graph has. It cannot simply run again.
    if has_run_tools:
        raise StaleRead(
            f"{conflict}, and step {recorded.name!r} may have given the old value to a model; "
            "read the key after the run, or make the tasks serial"
        )
    later_steps = [each for each in journal.unmatched_steps() if each.number > recorded.number]
    # A later model call is checked when its turn comes.
    if any(each.role in ("effect", "bookkeeping") for each in later_steps):
        raise StaleRead(
            f"{conflict}, and step {recorded.name!r} now has another request, but its reply has been stored or "
            "acted on; make the tasks serial, and take a time in the instructions from ctx.now()"
        )
    return True

"""The paths by which a replay finds a call's entry in the journal. Pure.

The invariant: a call has the same path in every attempt. So a path depends on what the call is and on where it is made,
and not on when. Paths are stored, and tasks that are under way depend on their form.

    ""                     The handler itself
    /3fa1.1                Its first call with the digest 3fa1 (identity.py), here a step. See `CallScope.next_path`
    /3fa1.2                Its second call with the same digest
    /3fa1.1/9c04.1         A call inside the first of those steps
    /3fa1.1/+77d0          A part of that step, with the digest of its name. `Adapter.divide` makes parts
    /3fa1.1/+77d0/9c04.1   A call inside that part
    /notes/TOPIC/0         The first note on a topic, with which an adapter records the progress of a running step

The end of a wait has the path of its start, followed by "e". The path of a "value" entry is any name.
"""

from __future__ import annotations

from collections.abc import Iterator

HANDLER_PATH = ""
_PART_SEPARATOR = "/+"


def part_path(step_path: str, name_digest: str) -> str:
    """Return the path of a part of a step."""
    return f"{step_path}{_PART_SEPARATOR}{name_digest}"


def from_innermost_part(path: str) -> str:
    """Return the end of a path, from the digest of its innermost part on. Return all of a path that is in no part.

    The result stays the same if the part starts again inside another step, as a graph's node does in a later run.
    """
    _, _, end = path.rpartition(_PART_SEPARATOR)
    return end


def note_path(topic: str, number: int) -> str:
    """Return the path of a topic's note. The first has the number 0."""
    return f"/notes/{topic}/{number}"


def parent_path(path: str) -> str:
    """Return the path of the step, or of the handler, in which a call was made."""
    parent, _, _ = path.rpartition("/")
    return parent


def enclosing_steps(path: str) -> Iterator[str]:
    """Yield the paths of the steps around a call, innermost first. A part counts as a step."""
    path = parent_path(path)
    while path != HANDLER_PATH:
        yield path
        path = parent_path(path)


def depth(path: str) -> int:
    """Return the number of steps around a call."""
    return path.count("/") - 1

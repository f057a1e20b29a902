"""Compare the fields of a graph's state in two versions of an app. Pure.

LangGraph loads only the fields that the graph has now, so it would go on without the value of a renamed one. Our
checkpoints keep that value. A field that no node has written has none, and so cannot be told from a new one. Therefore
each checkpoint also names the fields of its graph.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Any, NamedTuple

from worker_agent.integrations.langgraph.serializer import is_app_class
from worker_agent.runtime.values.field_changes import RenamedField, former_names, removed_fields


class StateFields(NamedTuple):
    """What the schemas of a graph's state declare."""

    class_name: str
    names: list[str]
    """In order. Those that a library keeps for itself are left out, because no app could follow their renames."""
    moves: dict[str, str | None]
    """By a former name, the present one, or None for a field that was removed."""
    is_generated: bool
    """Whether a library has built the class, as `create_agent` does, so that it has no `__removed_fields__`."""

    @classmethod
    def of(cls, builder: Any) -> StateFields:
        """Return the fields of a `StateGraph`."""
        names: set[str] = set()
        moves: dict[str, str | None] = {}
        for schema, channels in builder.schemas.items():
            if is_app_class(schema) or schema is builder.output_schema:
                names.update(channels)
            if isinstance(schema, type):
                moves |= dict.fromkeys(removed_fields(schema))
                moves |= former_names(schema)
        return cls(
            class_name=getattr(builder.state_schema, "__name__", "state"),
            names=sorted(names),
            moves={old: new for old, new in moves.items() if old not in builder.channels},
            is_generated=not is_app_class(builder.state_schema),
        )

    def check(self, *, stored_names: Collection[str], written: Collection[str], channels: Collection[str]) -> None:
        """Raise RenamedField if a field with a value is gone, and another one is new.

        Args:
            stored_names: The fields of the graph that has stored a checkpoint.
            written: The channels that have a value there.
            channels: All those of the present graph.
        """
        gone = [each for each in stored_names if each not in channels and each not in self.moves]
        leftover = [each for each in gone if each in written]
        known = {self.moves.get(each, each) for each in (*stored_names, *written)}
        missing = [each for each in self.names if each not in known]
        if leftover and missing:
            removal = "keep it in the graph's state_schema" if self.is_generated else ""
            raise RenamedField(self.class_name, leftover=leftover, missing=missing, removal=removal)

    def follow[T](self, stored: dict[str, T]) -> dict[str, T]:
        """Return something of each channel under the present names. If both are stored, the present one counts."""
        followed = {name: each for name, each in stored.items() if name not in self.moves}
        for old, new in self.moves.items():
            if new and old in stored:
                followed.setdefault(new, stored[old])
        return followed

"""Find the keys that a handler writes after a read that may be stale. Pure.

A commit is conditional on the version of each key that this attempt has fetched since the last commit point. That does
not cover a value that came from the journal, or that was read before the commit point. commits.py fetches those again.
"""

from __future__ import annotations

from typing import NamedTuple

Texts = dict[str, str | None]
"""Stored values by key. None means that there is none."""


class UnverifiedRead(NamedTuple):
    """A value that the handler has seen, and that another writer may have changed since."""

    key: str
    text: str | None
    precedes_commit: bool


class SeenValues:
    """The values that a handler has seen, by key."""

    def __init__(self) -> None:
        self.since_commit: Texts = {}
        """For each key, the first value that was read since the last commit point."""
        self.uncompared_steps: dict[str, str] = {}
        """For keys in `since_commit`, the name of the last step since with an input that a replay cannot compare."""
        self._replayed: set[str] = set()
        """The keys in `since_commit` whose values came from the journal."""
        self._before_commit: Texts = {}
        """For each key that was read before a commit point, the last value that the handler saw or wrote."""

    def add(self, key: str, text: str | None, is_replayed: bool) -> None:
        """Record the value of a read."""
        if key not in self.since_commit:
            self.since_commit[key] = text
            if is_replayed:
                self._replayed.add(key)

    def add_uncompared_step(self, name: str) -> None:
        """Record a step that may get any value read so far, without a replay being able to tell."""
        self.uncompared_steps = dict.fromkeys(self.since_commit, name)

    def has(self, key: str) -> bool:
        """Return whether this attempt has read a key."""
        return key in self.since_commit or key in self._before_commit

    def pass_commit(self, writes: Texts) -> None:
        """Move past a commit point that has these writes."""
        self._before_commit |= self.since_commit
        for key, text in writes.items():
            # A key that was written but never read cannot be stale.
            if key in self._before_commit:
                self._before_commit[key] = text
        self.since_commit = {}
        self.uncompared_steps = {}
        self._replayed = set()

    def take_unverified(self, writes: Texts) -> list[UnverifiedRead]:
        """Return the reads of written keys that may be stale. The caller verifies them, so each is returned once."""
        unverified = []
        for key in writes:
            if key in self._replayed:
                self._replayed.remove(key)
                unverified.append(UnverifiedRead(key, self.since_commit[key], precedes_commit=False))
            elif key in self._before_commit and key not in self.since_commit:
                self.since_commit[key] = self._before_commit[key]
                unverified.append(UnverifiedRead(key, self._before_commit[key], precedes_commit=True))
        return unverified

"""What a handler has read, so that a replay sees the same up to its last commit point. No I/O.

A *question* is a tag, a space and the key of a read. The tag is empty unless the reading branch has waited since the
last commit point, which gives it a newer view than the other branches. A `value` entry holds the answer to a question,
or 0 if that equals the previous answer for its key. The next `commit` or `pin` entry puts those answers into force.
In the journal, a reference stands in for a large answer.

A task *pins* its answers when it submits or awaits a child, or steps aside for a message. Those tasks write the same
state, so a replay that read it again would plan anew and repeat finished effects. After a conflict, an `unpin` entry
makes the next attempt read that one key again.
"""

from __future__ import annotations

import json

from worker_agent.sdk.runtime import JournalEntry

Answers = dict[str, str | None]

_UNCHANGED = "0"


def key_of(question: str) -> str:
    """Return the key that a question asks for."""
    return question.partition(" ")[2]


class Reads:
    """The answers of one attempt, and those in its journal."""

    def __init__(self) -> None:
        self.passed = 0
        """The commit points that the handler has made or replayed."""
        self.commits = 0
        """The commit points in the journal."""
        self.answers: Answers = {}
        """What the handler has read since the last commit point that it passed."""
        self.pinned: Answers = {}
        self.conflicts: list[str] = []
        """The keys that were unpinned since the last commit point, oldest first."""
        self._committed: dict[int, Answers] = {}
        self._loaded: Answers = {}
        self._latest: Answers = {}
        """The last answer in the journal, by key."""
        self._earlier: Answers = {}
        """For each key that was read before a commit point: the last value that the handler saw or wrote."""

    @property
    def is_behind(self) -> bool:
        """Whether the handler is repeating work that is already committed."""
        return self.passed < self.commits

    @property
    def recorded(self) -> Answers:
        """The answers that the handler must get at this point."""
        return self._committed[self.passed] if self.is_behind else self.pinned

    def load(self, entry: JournalEntry) -> None:
        """Take the next entry of kind value, commit, pin or unpin."""
        if entry.kind == "value":
            if entry.value != _UNCHANGED:
                self._latest[key_of(entry.key)] = json.loads(entry.value)
            self._loaded[entry.key] = self._latest[key_of(entry.key)]
            return
        if entry.kind == "unpin":
            self.pinned = {question: text for question, text in self.pinned.items() if key_of(question) != entry.key}
            self._loaded = {}
            self.conflicts.append(entry.key)
            return
        self.pinned, self._loaded = self.pinned | self._loaded, {}
        if entry.kind == "commit":
            self._committed[self.commits], self.pinned, self.conflicts = self.pinned, {}, []
            self.commits += 1

    def set(self, question: str, text: str) -> None:
        """Replace an answer, even a pinned one."""
        self.answers[question] = text
        self.pinned.pop(question, None)

    def unrecorded(self) -> list[str]:
        """Return the texts that `record` would write out."""
        new = ((key_of(question), text) for question, text in self.answers.items() if question not in self.pinned)
        return [text for key, text in new if text and self._latest.get(key) != text]

    def record(self, last: JournalEntry) -> list[JournalEntry]:
        """Return the entries that record the answers so far. `last` is of kind commit or pin."""
        entries = []
        for question, text in self.answers.items():
            if question not in self.pinned:
                is_unchanged = self._latest.get(key_of(question), ...) == text
                entries.append(JournalEntry("value", question, value=_UNCHANGED if is_unchanged else json.dumps(text)))
                self.load(entries[-1])
        self.load(last)
        return [*entries, last]

    def pass_commit(self, writes: Answers) -> None:
        """Move past a commit point that has these writes."""
        self._earlier |= {key_of(question): text for question, text in self._committed.pop(self.passed).items()}
        self._earlier |= {key: text for key, text in writes.items() if key in self._earlier}
        self.answers = {}
        self.passed += 1

    def to_verify(self, writes: Answers) -> list[tuple[str, str | None, bool]]:
        """Return the written keys that rest on a read from the journal, with their values and whether it is pinned."""
        if not self.pinned and not self._earlier:
            return []
        pinned = {key_of(question): text for question, text in reversed(self.pinned.items())}
        current = set(map(key_of, self.answers))
        return [
            (key, pinned[key], True) if key in pinned else (key, self._earlier[key], False)
            for key in writes
            if key in pinned or (key in self._earlier and key not in current)
        ]

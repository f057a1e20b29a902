"""How a journal is loaded. The numbers of the invariants are those in runtime/replay/journal.py."""

from __future__ import annotations

import json

from worker_agent.common.protocol.requests import EntryKind, JournalEntry
from worker_agent.runtime.replay.entries.failures import mark_final, store_failure
from worker_agent.runtime.replay.entries.records import CallRecord
from worker_agent.runtime.replay.journal import Journal


def read(path: str, value: str = '"gold"') -> CallRecord:
    return CallRecord("read", path=path, name="plan", role="read", value=value)


def step(path: str, *, kind: EntryKind = "step", began_after: int = 0) -> CallRecord:
    value = store_failure(OSError()) if kind == "failure" else "null"
    return CallRecord(kind, path=path, name="", role="effect", began_after=began_after, is_ordered=True, value=value)


def send(journal: Journal, *records: CallRecord) -> list[JournalEntry]:
    for record in records:
        journal.add(record)
    entries = [journal.to_entry(record) for record in journal.unsent]
    journal.unsent = []
    return entries


def load(entries: list[JournalEntry]) -> Journal:
    journal = Journal()
    journal.load(entries)
    return journal


def test_a_retry_appends_a_revision_that_later_attempts_apply() -> None:
    """The module's example, and invariants 1 and 2."""
    log = send(
        Journal(),
        read("/r.1"),
        step("/a.1", began_after=1),
        step("/b.1/c.1", began_after=2),
        step("/b.1/d.1", kind="failure", began_after=3),
        step("/b.1", kind="failure", began_after=2),
        CallRecord("step", path="/e.1", name="ctx.now", role="time", began_after=5, is_ordered=True),
    )

    second = load(log)
    [revision] = second.unsent
    assert revision.number == 7
    assert sorted(json.loads(revision.value)["dropped"]) == [4, 5, 6]

    third = load(log + send(second))
    assert not third.unsent
    for journal in (second, third):
        assert list(journal.unmatched) == ["/r.1", "/a.1", "/b.1/c.1"]
        assert journal.unfinished == {"/b.1"}


def test_a_later_entry_of_a_call_replaces_the_earlier_one_and_its_place() -> None:
    """Invariant 3."""
    journal = load(send(Journal(), step("/a.1"), step("/b.1"), step("/a.1")))
    assert [record.number for record in journal.unmatched.values()] == [2, 3]


def test_no_entry_inside_a_finished_step_is_ordered() -> None:
    """Invariant 4."""
    journal = load(send(Journal(), step("/a.1/b.1/c.1"), step("/a.1/b.1")))
    assert not journal.unmatched["/a.1/b.1/c.1"].is_ordered
    assert journal.unmatched["/a.1/b.1"].is_ordered
    assert journal.unfinished == {"/a.1"}


def test_a_repeated_read_keeps_its_value_although_the_first_is_dropped() -> None:
    """Only the first of two equal reads stores the value, so it must be expanded before the revision applies."""
    written = Journal()
    log = send(written, read("/r.1"), read("/r.2"))
    assert "gold" not in log[1].value
    written.revise(dropped=[1])

    journal = load(log + send(written))
    assert {path: record.value for path, record in journal.unmatched.items()} == {"/r.2": '"gold"'}


def test_a_failure_report_changes_no_replay() -> None:
    """Not even a final failure is kept, and neither is the read before it, so a retry sees the current state."""
    written = Journal()
    log = send(written, step("/a.1"))
    assert written.failure_report() == []
    error = OSError("disk full")
    mark_final(error)
    written.add(read("/r.1"))
    written.add(CallRecord("failure", path="/b.1", name="save", role="effect", value=store_failure(error)))

    report = written.failure_report()
    assert (report[0].name, json.loads(report[0].value)) == ("save", {"type": "OSError", "message": "disk full"})
    journal = load(log + report)
    assert list(journal.unmatched) == ["/a.1"]
    assert not journal.unsent


def test_the_start_of_a_wait_is_unsent_until_it_is_written_or_discarded() -> None:
    """The entries around it make no difference."""
    for end in (send, lambda journal: journal.forget_from(1)):
        journal = Journal()
        for record in (read("/r.1"), step("/w.1", kind="wait"), read("/r.2")):
            journal.add(record)
        assert journal.has_unsent_wait
        end(journal)
        journal.add(read("/r.3"))
        assert not journal.has_unsent_wait

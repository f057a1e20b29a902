"""The stored form of a journal entry: a record with named fields."""

from __future__ import annotations

import asyncio
import json
from dataclasses import asdict

import pytest

from coordinator.fleet.tasks.entry_details import EntryDetails, FileChanges, RecordedRequest, WakeCause
from tests.support.drivers.turn import journal, make_tester
from worker_agent import Context
from worker_agent.runtime.replay.entries.records import AcceptedRequest, CallRecord, from_entry, to_entry
from worker_agent.runtime.replay.journal import Journal

REQUEST = RecordedRequest(position=1, conversation="c", occurrence=1, system="s", options="o", has_twin=False)


def full_record() -> CallRecord:
    return CallRecord(
        "step",
        path="/a.1",
        name="charge",
        role="effect",
        began_after=2,
        number=3,
        is_ordered=True,
        value="42",
        started_ms=10,
        finished_ms=20,
        output=[1, 2, 3, 7],
        file_changes=[FileChanges(number=1, origin="o", befores=["b"], after="a")],
        woken_by=WakeCause("approval", signal_id="id", sender="ann"),
        inputs={"amount": "f1", "lone \ud800": "f2"},
        request=REQUEST,
    )


def test_every_stored_field_has_a_name() -> None:
    """These names are the stored format. Renaming one makes the journals of waiting tasks unreadable."""
    assert json.loads(to_entry(full_record(), "42").details) == {
        "path": "/a.1",
        "role": "effect",
        "number": 3,
        "began_after": 2,
        "is_ordered": True,
        "output_ranges": [[1, 4], [7, 8]],
        "file_changes": [{"number": 1, "origin": "o", "befores": ["b"], "after": "a"}],
        "woken_by": {"name": "approval", "signal_id": "id", "sender": "ann"},
        "inputs": {"amount": "f1", "lone \ud800": "f2"},
        "request": {
            "position": 1,
            "conversation": "c",
            "occurrence": 1,
            "system": "s",
            "options": "o",
            "has_twin": False,
        },
    }


def test_a_record_is_read_back_as_it_was_written() -> None:
    record = full_record()
    assert asdict(from_entry(to_entry(record, record.value))) == asdict(record)


async def test_entries_are_numbered_as_they_end_and_tell_what_they_may_depend_on() -> None:
    """This is the example in the docstring of records.py."""

    async def book_flight() -> None:
        await asyncio.sleep(0)

    async def book_hotel() -> None:
        pass

    async def pay() -> None:
        pass

    async def handler(ctx: Context) -> str:
        await asyncio.gather(ctx.step("flight", book_flight), ctx.step("hotel", book_hotel))
        await ctx.step("pay", pay)
        return ctx.task_id

    async with make_tester(handler) as tester:
        entries = journal(tester, await tester.run("turn", user="ann"))
    details = {entry.name: EntryDetails.from_json(entry.details) for entry in entries}
    numbers = {name: (each.number, each.began_after) for name, each in details.items()}
    assert numbers == {"hotel": (1, 0), "flight": (2, 0), "pay": (3, 2)}


def test_defaults_take_no_space() -> None:
    record = CallRecord("read", path="/r.1", name="key", role="read", number=1)
    assert json.loads(to_entry(record, "null").details) == {"path": "/r.1", "role": "read", "number": 1}


def test_a_revision_names_what_it_changes() -> None:
    written = Journal()
    written.add(CallRecord("step", path="/a.1", name="ask", role="model", is_ordered=True))
    accepted = AcceptedRequest(number=1, path="/b.1", request=REQUEST)
    revision = written.revise(released=[1], accepted=[accepted])
    assert json.loads(revision.value).keys() == {"released", "accepted"}

    loaded = Journal()
    loaded.load(map(written.to_entry, written.unsent))
    assert loaded.unmatched["/a.1"].is_released
    assert loaded.unmatched["/a.1"].accepted == [accepted]


@pytest.mark.parametrize("text", ["", '["/a.1", "effect"]', '{"path": 1, "role": "effect"}', '{"path": "/a.1"}'])
def test_other_shapes_are_refused(text: str) -> None:
    with pytest.raises(ValueError, match=r"Expect|missing"):
        EntryDetails.from_json(text)

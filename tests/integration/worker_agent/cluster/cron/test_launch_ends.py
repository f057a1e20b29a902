"""The launcher on a disk that takes nothing: it declines at once, loses no result, and nothing starts later."""

from __future__ import annotations

import asyncio
import os
import shutil
import threading
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from coordinator.api.v1 import session_pb2, types_pb2
from tests.integration.worker_agent.cluster.cron.test_launcher import (
    RUNNING,
    SETTINGS,
    SUCCEEDED,
    Desk,
    ack_of,
    has_declined,
    order_of,
    script,
)
from tests.integration.worker_agent.cluster.cron.test_launcher_stops import known, stop_of
from tests.support.faults.small_disk import fill, small_disk
from tests.support.waiting import WAIT_S
from worker_agent.cluster.cron import launch_log
from worker_agent.cluster.cron import results as launch_ends
from worker_agent.cluster.cron.command import token_of

BUSY = session_pb2.LAUNCH_DECLINE_BUSY
FULL = "cannot write the launch log: No space left on device"


class Disk:
    """Its syncs fail while it is full; what was written may be on it all the same."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.is_full = False
        self.may_go_on = threading.Event()
        self.may_go_on.set()
        self.is_syncing = threading.Event()
        self._fsync: Callable[[int], None] = os.fsync
        monkeypatch.setattr(os, "fsync", self._sync)
        monkeypatch.setattr(launch_ends, "RETRY_S", 0.05)

    def _sync(self, descriptor: int) -> None:
        if self.is_full:
            raise OSError(28, os.strerror(28))
        self.is_syncing.set()
        assert self.may_go_on.wait(WAIT_S)
        self._fsync(descriptor)


@pytest.fixture
def disk(monkeypatch: pytest.MonkeyPatch) -> Disk:
    return Disk(monkeypatch)


async def until_room(desk: Desk) -> None:
    """Waits until the disk takes something again."""
    ends = desk.launcher._results
    assert ends is not None
    if ends._retrying is not None:
        await asyncio.wait_for(asyncio.wait({ends._retrying}), WAIT_S)
    assert desk.launcher.slots_free == SETTINGS.launches_max


async def test_unwritable_disk_declines_launches_and_recovers(tmp_path: Path, disk: Disk) -> None:
    """The order that finds it out and those after it go to other workers; with room again orders are taken."""
    desk = Desk(tmp_path / "data")
    await desk.launcher.start()
    witness = tmp_path / "witness"
    orders = [script(f"open({str(witness)!r}, 'w')", at=at) for at in (1, 2, 3)]
    disk.is_full = True
    for order in orders:
        await desk.launcher.launch(order)
        answer = await desk.final(order)
        assert has_declined(answer, BUSY)
        assert (answer.reason, desk.launcher.slots_free) == (FULL, 0)
    await desk.launcher.on_ack(ack_of(await desk.final(orders[0])))
    unanswered = orders[1:]
    assert known(desk) == {token_of(order.launch) for order in unanswered}
    assert desk.launcher.pending_reports() == [await desk.final(order) for order in unanswered]
    count = len(desk.reports)
    for order in unanswered:
        await desk.launcher.launch(order)
        await desk.launcher.stop_launch(stop_of(order))
    assert all(has_declined(report, BUSY) for report in desk.reports[count:])
    assert len(desk.reports) == count + 4

    disk.is_full = False
    await until_room(desk)
    for order in unanswered:
        await desk.launcher.launch(order)
    fourth = script("print('taken')", at=4)
    await desk.launcher.launch(fourth)
    assert (await desk.final(fourth)).state == SUCCEEDED
    await desk.launcher.stop()
    again = Desk(tmp_path / "data")
    await again.launcher.start()
    pending = [(token_of(report), report.decline) for report in again.launcher.pending_reports()]
    assert pending == [*((token_of(order.launch), BUSY) for order in unanswered), (token_of(fourth.launch), 0)]
    await again.launcher.stop()
    assert not witness.exists()


async def test_hung_disk_declines_launches_and_loses_no_result(
    tmp_path: Path, disk: Disk, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A sync that never returns counts as a failure: no order waits for it, no run goes on for ever, nor does a stop.

    What it was to write does not count either when it returns after all: the token was declined.
    """
    desk = Desk(tmp_path / "data")
    await desk.launcher.start()
    gate, witness = tmp_path / "gate", tmp_path / "witness"
    first = script(f"import os,time\nwhile not os.path.exists({str(gate)!r}): time.sleep(0.01)", at=1)
    await desk.launcher.launch(first)
    await desk.running(first)
    monkeypatch.setattr(launch_log, "WRITE_S_MAX", 0.2)
    disk.may_go_on.clear()
    declined = [script(f"open({str(witness)!r}, 'w')", at=at) for at in (2, 3)]
    for order in declined:
        await desk.launcher.launch(order)
        answer = await desk.final(order)
        assert has_declined(answer, BUSY)
        assert answer.reason == "cannot write the launch log: write timed out"
    gate.touch()
    assert (await desk.final(first)).state == SUCCEEDED

    disk.may_go_on.set()
    await until_room(desk)
    for order in declined:
        await desk.launcher.launch(order)
    assert desk.launcher.running == 0
    disk.is_syncing.clear()
    disk.may_go_on.clear()
    last = script(f"open({str(witness)!r}, 'w')", at=4)
    await desk.launcher.launch(last)
    assert await asyncio.to_thread(disk.is_syncing.wait, WAIT_S)
    await asyncio.wait_for(desk.launcher.stop(), WAIT_S)
    assert has_declined(await desk.final(last), BUSY)
    disk.may_go_on.set()
    await asyncio.to_thread(desk.launcher._require_launch_log().close)
    assert not witness.exists()


async def test_result_that_arrives_while_the_disk_recovers_is_written(tmp_path: Path, disk: Disk) -> None:
    """The write that finds room again began before the run ended, so the result needs another."""
    desk = Desk(tmp_path / "data")
    await desk.launcher.start()
    gate = tmp_path / "gate"
    order = script(f"import os,time\nwhile not os.path.exists({str(gate)!r}): time.sleep(0.01)", at=1)
    await desk.launcher.launch(order)
    await desk.running(order)
    disk.is_full = True
    declined = script("pass", at=2)
    await desk.launcher.launch(declined)
    await desk.launcher.on_ack(ack_of(await desk.final(declined)))

    disk.may_go_on.clear()
    disk.is_syncing.clear()
    disk.is_full = False
    assert await asyncio.to_thread(disk.is_syncing.wait, WAIT_S)
    await asyncio.sleep(2 * launch_ends.RETRY_S)  # The sync may be the ack's, with the retry still to come.
    gate.touch()
    result = await desk.final(order)
    disk.may_go_on.set()
    await until_room(desk)
    await desk.launcher.stop()

    again = Desk(tmp_path / "data")
    await again.launcher.start()
    pending = again.launcher.pending_reports()
    await again.launcher.stop()
    assert pending == [result]


async def test_result_is_reported_even_if_it_cannot_be_persisted(tmp_path: Path, disk: Disk) -> None:
    """A run that ends on a full disk has its result; it is named until its ack, and written when there is room."""
    desk = Desk(tmp_path / "data")
    await desk.launcher.start()
    gate = tmp_path / "gate"
    waiting = f"import os,time\nwhile not os.path.exists({str(gate)!r}): time.sleep(0.01)"
    orders = [script(waiting, at=at) for at in (1, 2)]
    for order in orders:
        await desk.launcher.launch(order)
        await desk.running(order)
    disk.is_full = True
    gate.touch()
    results = [await desk.final(order) for order in orders]
    assert [result.state for result in results] == [SUCCEEDED, SUCCEEDED]
    await desk.launcher.on_ack(ack_of(results[0]))
    assert desk.launcher.pending_reports() == results[1:]
    disk.is_full = False
    await until_room(desk)
    assert desk.launcher.pending_reports() == results[1:]
    await desk.launcher.stop()
    again = Desk(tmp_path / "data")
    await again.launcher.start()
    assert again.launcher.pending_reports() == results[1:]
    await again.launcher.stop()


async def test_an_agent_starts_on_a_full_disk(tmp_path: Path, disk: Disk) -> None:
    """It knows what the one before it did, which is reported, and takes orders once there is room."""
    desk = Desk(tmp_path / "data")
    await desk.launcher.start()
    first, second, third = (script("pass", at=at) for at in (1, 2, 3))
    await desk.launcher.launch(first)
    result = await desk.final(first)
    await desk.launcher.stop()
    disk.is_full = True
    again = Desk(tmp_path / "data")
    await again.launcher.start()
    assert again.launcher.pending_reports() == [result]
    assert [path.name for path in again.directory.iterdir()] == [launch_log.FILE_NAME], "it took the last room"
    await again.launcher.launch(second)
    assert (await again.final(second)).reason == FULL
    disk.is_full = False
    await until_room(again)
    await again.launcher.launch(third)
    assert (await again.final(third)).state == SUCCEEDED
    await again.launcher.stop()


async def test_ack_received_while_the_result_is_written_takes_effect(tmp_path: Path, disk: Disk) -> None:
    """Else the result would be reported for ever: the ack of what is acked changes nothing."""
    desk = Desk(tmp_path / "data")
    await desk.launcher.start()
    gate = tmp_path / "gate"
    order = script(f"import os,time\nwhile not os.path.exists({str(gate)!r}): time.sleep(0.01)")
    await desk.launcher.launch(order)
    await desk.running(order)
    disk.is_full = True
    gate.touch()
    result = await desk.final(order)
    disk.may_go_on.clear()
    disk.is_syncing.clear()
    disk.is_full = False
    assert await asyncio.to_thread(disk.is_syncing.wait, WAIT_S)
    await desk.launcher.on_ack(ack_of(result))
    disk.may_go_on.set()
    await until_room(desk)
    assert desk.launcher.pending_reports() == []
    await desk.launcher.stop()


async def test_failed_but_persisted_start_record_launches_nothing(tmp_path: Path, disk: Disk) -> None:
    """A crash right behind the failed write: the next agent finds the token begun, and does not start it either."""
    desk = Desk(tmp_path / "data")
    await desk.launcher.start()
    witness = tmp_path / "witness"
    order = script(f"open({str(witness)!r}, 'w')")
    disk.is_full = True
    await desk.launcher.launch(order)
    assert has_declined(await desk.final(order), BUSY)
    shutil.copytree(tmp_path / "data", tmp_path / "crashed")
    disk.is_full = False
    crashed = Desk(tmp_path / "crashed")
    await crashed.launcher.start()
    await crashed.launcher.launch(order)
    assert crashed.launcher.running == 0
    assert [report.state for report in crashed.reports] == [types_pb2.LAUNCH_STATE_LOST]
    for each in (crashed, desk):
        await each.launcher.stop()
    assert not witness.exists()


async def test_stop_for_an_unknown_launch_is_answered_on_a_full_disk(tmp_path: Path, disk: Disk) -> None:
    """What the leader stops is cancelled, although the note of it waits for the disk."""
    desk = Desk(tmp_path / "data")
    await desk.launcher.start()
    order = script("print('never')")
    disk.is_full = True
    await desk.launcher.stop_launch(stop_of(order))
    answer = await desk.final(order)
    assert (answer.state, answer.reason) == (types_pb2.LAUNCH_STATE_CANCELLED, "by hand")
    await desk.launcher.launch(order)
    assert desk.reports == [answer, answer]
    disk.is_full = False
    await desk.launcher.stop()
    again = Desk(tmp_path / "data")
    await again.launcher.start()
    assert again.launcher.pending_reports() == [answer], "the last try of a stop wrote it"
    await again.launcher.stop()


@pytest.mark.full
async def test_launches_are_declined_on_a_real_full_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The same with a disk of a few MB and a file that fills it."""
    monkeypatch.setattr(launch_ends, "RETRY_S", 0.05)
    data = tmp_path / "data"
    with small_disk(data):
        desk = Desk(data, replace(SETTINGS, stop_grace_s=0.1))
        await desk.launcher.start()
        ballast = fill(data)
        # What is left of the launch log's last block takes some notes.
        for at in range(1, 200):
            order = order_of("true", at=at)
            await desk.launcher.launch(order)
            answer = await desk.final(order)
            if answer.decline:
                break
            assert answer.state == SUCCEEDED
        assert has_declined(answer, BUSY)
        assert answer.reason == FULL
        ballast.unlink()
        await until_room(desk)
        order = script("pass", at=1_000)
        await desk.launcher.launch(order)
        assert (await desk.final(order)).state == SUCCEEDED
        assert RUNNING in [report.state for report in desk.reports]
        await desk.launcher.stop()

"""Output of `clusterctl cron logs`. test_launches.py covers the end-to-end path."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncGenerator
from types import SimpleNamespace

import pytest
import yaml

from coordinator.api import records
from coordinator.api.v1 import launch_pb2
from coordinator.common.console.errors import EXIT_FAILED, explain
from coordinator.common.console.session import Session
from coordinator.common.model.errors import OutcomeUnknown, RefusalReason, Refused, WorkerUnreachable
from coordinator.common.rpc.workers import WorkerLinks
from coordinator.features.cron import output_reader
from coordinator.features.cron.cli.logs import Printer, find_launch
from coordinator.features.cron.output_reader import RunOutputReader, worker_of
from tests.support.fakes.session import FakeSession

PIECES = (
    records.ReadOutputResponse(attempt=2),
    records.ReadOutputResponse(attempt=2, data="Grüße".encode()[:3]),
    records.ReadOutputResponse(attempt=2, offset_bytes=3, data="Grüße".encode()[3:]),
    records.ReadOutputResponse(attempt=2, offset_bytes=1_000_007, data=b"end\n"),
)


def test_text_output_prints_raw_bytes_and_reports_gaps(capfdbinary: pytest.CaptureFixture[bytes]) -> None:
    """Bytes are printed unchanged, even for a character split across pieces; gaps are reported on stderr."""
    printer = Printer("table")
    for piece in PIECES:
        printer.show(piece)
    printed = capfdbinary.readouterr()
    assert printed.out == "Grüßeend\n".encode()
    assert printed.err == b"\n[1,000,000 bytes discarded]\n"
    assert printer.has_printed


@pytest.mark.parametrize("output", ["json", "yaml"])
def test_structured_output_has_one_document_per_chunk(output: str, capsys: pytest.CaptureFixture[str]) -> None:
    """Each document has a byte offset and text; a split character belongs to the piece where it ends."""
    printer = Printer(output)
    for piece in PIECES:
        printer.show(piece)
    text = capsys.readouterr().out
    documents = [json.loads(line) for line in text.splitlines()] if output == "json" else list(yaml.safe_load_all(text))
    assert [(document["offset_bytes"], document["text"]) for document in documents] == [
        (0, "Gr"),
        (3, "üße"),
        (1_000_007, "end\n"),
    ]


def test_each_attempt_has_its_worker() -> None:
    """Each attempt, current or earlier, maps to its worker; an unknown attempt maps to none."""
    earlier = records.LaunchAttempt(attempt=1, worker="w1")
    launch = records.Launch(attempt=3, worker="w3", earlier_attempts=[earlier])
    assert [worker_of(launch, attempt) for attempt in (1, 2, 3, 4)] == ["w1", "", "w3", ""]


class _Kept:
    """A fake client whose history has the given launches."""

    def __init__(self, *launches: records.Launch) -> None:
        self.cron = SimpleNamespace(history=self.list_launches)
        self._launches = launches

    def list_launches(self, **fields: object) -> records.ListLaunchesResponse:
        """Return all launches."""
        return records.ListLaunchesResponse(launches=self._launches)


def test_latest_launch_prefers_one_that_has_started() -> None:
    """A launch held until it is due has no output, so it is chosen only if no other has started."""
    held = records.Launch(scheduled_at_unix_ms=3_000, worker="w1", state="committed")
    running = records.Launch(scheduled_at_unix_ms=2_000, worker="w1", started_unix_ms=2_001)
    ended = records.Launch(scheduled_at_unix_ms=1_000, worker="w1", started_unix_ms=1_001, output=b"x")
    for kept, latest in (((held, running, ended), running), ((held, ended), ended), ((held,), held)):
        session = FakeSession(_Kept(*kept))
        assert find_launch(session, "tick", None) == latest


async def test_error_names_the_worker_that_is_down() -> None:
    """The error for a worker that is down names the worker and does not suggest starting masters."""

    async def find_launch() -> records.Launch:
        return records.Launch(job_id="tick", attempt=1, worker="w1", state="succeeded")

    async def find_address(worker_id: str) -> str:
        return "127.0.0.1:9"

    links = WorkerLinks(None)
    reader = RunOutputReader(links, find_launch, find_address, timeout_s=1.0)
    with pytest.raises(WorkerUnreachable) as caught:
        _ = [piece async for piece in reader.read(0, follow=False)]
    await links.close()
    said = "w1 has the output and cannot be reached: cannot connect to worker at 127.0.0.1:9"
    assert explain(caught.value, Session()) == (said, EXIT_FAILED)


class _Attempts(RunOutputReader):
    """A reader of fake workers, which return the given output or do not know the attempt."""

    def __init__(self, launches: list[records.Launch], printed: dict[tuple[str, int], bytes]) -> None:
        async def find_launch() -> records.Launch:
            return launches.pop(0) if len(launches) > 1 else launches[0]

        super().__init__(None, find_launch, None, timeout_s=10.0)  # type: ignore[arg-type]
        self._printed = printed

    async def _stream_attempt(
        self, worker_id: str, request: launch_pb2.ReadOutputRequest
    ) -> AsyncGenerator[records.ReadOutputResponse]:
        if (worker_id, request.attempt) not in self._printed:
            raise Refused(RefusalReason.NOT_FOUND, f"{worker_id} does not know it")
        yield records.ReadOutputResponse(attempt=request.attempt, data=self._printed[(worker_id, request.attempt)])


async def test_a_quiet_run_is_followed_across_connections_that_break_hours_apart(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The reconnect timeout counts from when the connection broke, not from the last output."""
    loop, hours = asyncio.get_running_loop(), [0]
    real_time = loop.time
    monkeypatch.setattr(loop, "time", lambda: real_time() + 3_600 * hours[0])
    monkeypatch.setattr(output_reader, "POLL_INTERVAL_S", 0.0)

    class Quiet(_Attempts):
        async def _stream_attempt(
            self, worker_id: str, request: launch_pb2.ReadOutputRequest
        ) -> AsyncGenerator[records.ReadOutputResponse]:
            yield records.ReadOutputResponse(attempt=1)
            hours[0] += 1
            if hours[0] < 4:
                raise OutcomeUnknown("the connection ended")
            yield records.ReadOutputResponse(attempt=1, data=b"done")

    runs = records.Launch(job_id="tick", attempt=1, worker="w1", state="running")
    assert b"".join([piece.data async for piece in Quiet([runs], {}).read(0, follow=True)]) == b"done"


async def test_follow_continues_with_the_attempt_after_a_decline() -> None:
    """Following waits while no worker has the launch, and fails with the reason if none ever gets it."""
    declined = records.Launch(job_id="tick", attempt=1, worker="w1", state="committed")
    waits = records.Launch(job_id="tick", attempt=1, state="waiting")
    runs = records.Launch(job_id="tick", attempt=2, worker="w2", state="running")
    reader = _Attempts([declined, waits, waits, waits, runs], {("w2", 2): b"here"})
    assert [piece.data async for piece in reader.read(0, follow=True)] == [b"here"]
    missed = records.Launch(job_id="tick", attempt=1, state="missed", reason="no slot")
    with pytest.raises(Refused, match="did not run: missed; no slot"):
        _ = [piece async for piece in _Attempts([declined, waits, missed], {}).read(0, follow=True)]
    with pytest.raises(Refused, match="w1 does not know it"):
        _ = [piece async for piece in _Attempts([declined, waits, runs], {("w2", 2): b""}).read(1, follow=True)]

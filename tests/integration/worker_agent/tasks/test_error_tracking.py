"""What the real Sentry SDK, started as the guide says, sends from handler processes."""

from __future__ import annotations

import gzip
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest
from sentry_sdk.envelope import Envelope

from tests.support.app_cluster import app_cluster
from tests.support.handles import first_output
from tests.support.samples import block
from tests.support.waiting import WAIT_S, wait_until

pytestmark = pytest.mark.full


@pytest.fixture
def events(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[Any]]:
    """Serve Sentry's endpoint, and return the events that it has received."""
    received: list[Any] = []

    class Endpoint(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["Content-Length"]))
            event = Envelope.deserialize(gzip.decompress(body)).get_event()
            if event:
                received.append(event)
            self.send_response(200)
            self.end_headers()

    with ThreadingHTTPServer(("127.0.0.1", 0), Endpoint) as server:
        monkeypatch.setenv("SENTRY_DSN", f"http://key@127.0.0.1:{server.server_port}/1")
        threading.Thread(target=server.serve_forever).start()
        yield received
        server.shutdown()


def test_each_failed_attempt_is_one_event(tmp_path: Path, events: list[Any]) -> None:
    """That includes an attempt in a process of its own. No other end of an attempt is one, and no warning."""
    setup = block("agents/testing.md", "Send failures to an error tracker")
    (tmp_path / "with_sentry.py").write_text(f"{setup}\nfrom tests.support.apps.tracked import app\n")
    with app_cluster(tmp_path, "with_sentry:app", workers=1) as cluster:
        tasks = cluster.client().tasks
        suspended = tasks.submit("suspended", user="ann")
        endless = tasks.submit("endless")
        first_output(endless)
        endless.cancel()
        signalling = [tasks.submit("signalling", {"kind": each}) for each in ("retry", "throttle", "outage", "refusal")]
        hasty = tasks.submit("hasty")
        broken = tasks.submit("broken")
        alone = tasks.submit("broken_alone")
        for handle in (endless, *signalling, hasty, broken, alone):
            handle.wait(WAIT_S)
        suspended.signal("approval")
        suspended.result(WAIT_S)

        lines = [line.text for line in broken.logs() if line.attempt == 1]
        assert lines.count("ZeroDivisionError: division by zero") == 1
        assert lines.count(f"tracked ZeroDivisionError('division by zero') of {broken.id}") == 1
        (warning,) = hasty.logs()
        assert "await ctx.submit(save_memories, {...})" in warning.text
        wait_until(lambda: len(events) >= 3, "the events arrive")
        assert not cluster.stop()  # The processes send whatever else they have.

    attempts = sorted((each["tags"]["task_id"], int(each["tags"]["task_attempt"])) for each in events)
    assert attempts == sorted([(broken.id, 1), (broken.id, 2), (alone.id, 2)])
    for event in events:
        (exception,) = event["exception"]["values"]
        frames = exception["stacktrace"]["frames"]
        assert (exception["type"], frames[-1]["function"]) == ("ZeroDivisionError", "divide")
        assert not any(each["module"].startswith("worker_agent") for each in frames)  # Their variables hold keys.

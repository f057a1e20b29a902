"""A handler process is ordinary Python: it replaces only the listed attributes of other modules."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import attributes
from tests.support.app_cluster import app_cluster
from tests.support.waiting import WAIT_S

APP = """
import aiohttp, grpc.aio, httpx, httpx2, multiprocessing.pool, requests, shutil, sqlite3, tempfile, websockets.client
from tests.support.attributes import describe_modules
from worker_agent import App

app = App()

@app.task
def describe() -> dict[str, dict[str, str]]:
    return describe_modules()
"""
REPLACED = {
    "meter model calls": {
        *(f"{library}:{client}.send" for library in ("httpx", "httpx2") for client in ("Client", "AsyncClient")),
        "requests.adapters:HTTPAdapter.send",
    },
    "keep a closed client's connection until its stopped call is read": {
        f"{library}:{method}"
        for library in ("httpx", "httpx2")
        for method in (
            "AsyncHTTPTransport.handle_async_request",
            "AsyncHTTPTransport.aclose",
            "AsyncHTTPTransport.__aexit__",
            "HTTPTransport.handle_request",
            "HTTPTransport.close",
            "HTTPTransport.__exit__",
        )
    },
    "count those that cannot be metered": {
        "aiohttp.client_reqrep:ClientRequest.__init__",
        "http.client:HTTPConnection.putrequest",
    },
    "carry the task's context": {"threading:Thread.start", "concurrent.futures.thread:ThreadPoolExecutor.submit"},
    "know whether a wait is inside a timeout, which a suspension would lose": {
        "asyncio.timeouts:Timeout.__aenter__",
        "asyncio.timeouts:Timeout.__aexit__",
    },
    "Python's own hooks for output and breakpoint()": {"sys.stdout", "sys.stderr", "sys.breakpointhook"},
    "import the pinned version of the app": {"_frozen_importlib_external:SourceFileLoader.get_code"},
}


@pytest.mark.full
def test_a_handler_process_replaces_only_the_listed_attributes(tmp_path: Path) -> None:
    """It is compared with a plain interpreter that has imported the same libraries."""
    (tmp_path / "described.py").write_text(APP)
    with app_cluster(tmp_path, "described:app", workers=1) as cluster:
        handler = cluster.client().tasks.submit("describe").result(WAIT_S)
    names = json.dumps({name: each for name, each in handler.items() if ":" not in name and name != "described"})
    command = [sys.executable, "-P", attributes.__file__]
    plain = json.loads(subprocess.run(command, input=names, stdout=subprocess.PIPE, text=True, check=True).stdout)
    replaced = {
        f"{owner}.{name}"
        for owner in handler.keys() & plain.keys()
        for name in handler[owner].keys() | plain[owner].keys()
        if name != "__loader__"  # Import hooks choose it.
        and handler[owner].get(name, "") != plain[owner].get(name, "")
    }
    assert replaced == set().union(*REPLACED.values())

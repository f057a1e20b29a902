"""The npm clients of AG-UI and the AI SDK, in one Node.js process."""

from __future__ import annotations

import hashlib
import json
import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from uuid import uuid4

from tests.support.servers.programs import require_program
from tests.support.threads import User
from tests.support.waiting import wait_until
from tools.dev.environment import ROOT, cache_directory, create_once, run
from tools.dev.openclaw import NODE

AG_UI_VERSION, AI_VERSION = "1.0.7", "7.1.27"
"""AG-UI's client as one module for a browser."""
PAGES = ROOT / "worker_agent" / "examples" / "front_ends"
_FONTS = [f"--loader:.{suffix}=file" for suffix in ("woff2", "woff", "ttf")]


def install_clients() -> Path:
    """Return the directory with `node_modules`."""
    path = {"PATH": f"{require_program(NODE).parent}{os.pathsep}{os.environ['PATH']}"}
    directory = cache_directory() / f"npm-front-ends-{AG_UI_VERSION}-{AI_VERSION}"

    def create() -> None:
        packages = [f"@ag-ui/client@{AG_UI_VERSION}", f"ai@{AI_VERSION}"]
        run(["npm", "install", f"--prefix={directory}", "--ignore-scripts", *packages], "installing the clients", path)

    create_once(directory, create)
    return directory


def bundle_pages(directory: Path) -> None:
    """Bundle each example page into a subdirectory with its name."""
    path = {"PATH": f"{require_program(NODE).parent}{os.pathsep}{os.environ['PATH']}"}
    manifest = (PAGES / "package.json").read_bytes()
    packages = cache_directory() / f"npm-pages-{hashlib.sha256(manifest).hexdigest()[:12]}"

    def create() -> None:
        packages.mkdir()
        (packages / "package.json").write_bytes(manifest)
        command = ["npm", "install", f"--prefix={packages}", "--ignore-scripts", "--legacy-peer-deps"]
        run(command, "installing the pages' packages", path)

    create_once(packages, create)
    modules = packages / "node_modules"
    options = ["--bundle", "--format=esm", "--jsx=automatic", "--splitting", "--entry-names=page"]
    for source in PAGES.glob("*.jsx"):
        output = directory / source.stem
        command = [f"{modules}/.bin/esbuild", str(source), *options, *_FONTS, f"--outdir={output}"]
        run(command, "bundling", path | {"NODE_PATH": str(modules)})
        shutil.copy(PAGES / "index.html", output)


@contextmanager
def node_clients() -> Iterator[subprocess.Popen[str]]:
    """Start the process that holds the clients."""
    command = [require_program(NODE), Path(__file__).with_suffix(".mjs"), install_clients()]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


class Tab:
    """One client of a protocol, on the user's thread "a". It starts without messages, as after a reload."""

    def __init__(self, node: subprocess.Popen[str], protocol: str, user: User, task: str, gateway: str = "w1") -> None:
        self.node, self.protocol, self.user, self.task, self.gateway = node, protocol, user, task, gateway
        self._name = uuid4().hex
        self.start(protocol, user.token, task, "a")

    def start(self, method: str, *arguments: object) -> Any:
        """Call a method of front_ends.mjs without waiting for it, and return the client's state."""
        assert self.node.stdin
        assert self.node.stdout
        line = json.dumps([self._name, self.user.chats.url(self.gateway), method, *arguments])
        print(line, file=self.node.stdin, flush=True)
        return json.loads(self.node.stdout.readline())

    def do(self, method: str, *arguments: object) -> str:
        """Call a method, and return the outcome."""
        self.start(method, *arguments)
        return self.outcome()

    def outcome(self) -> str:
        """Wait until the client is idle. Return "success", "interrupt", "cancelled", "error: ..." or ""."""
        wait_until(lambda: not self.state["is_busy"], f"the {self.protocol} client is idle")
        return str(self.state["outcome"])

    def another(self) -> Tab:
        """Return a new client of the same thread."""
        return Tab(self.node, self.protocol, self.user, self.task, self.gateway)

    @property
    def state(self) -> Any:
        """What the client holds."""
        return self.start("state")

    def wait_for(self, start: str) -> None:
        """Wait until the last line of the transcript begins with some text."""
        wait_until(lambda: "".join(self.transcript()[-1:]).startswith(start), f"{self.protocol} shows {start!r}")

    def transcript(self) -> list[str]:
        """Return the client's messages in a form that is the same for both protocols."""
        lines = _ag_ui_lines if self.protocol == "ag-ui" else _ai_sdk_lines
        return [line for message in self.state["messages"] for line in lines(message)]


def _ag_ui_lines(message: Any) -> Iterator[str]:
    content = message.get("content", [])
    parts: list[Any] = [{"text": content}] if isinstance(content, str) else content
    for part in parts:
        yield f"{message['role']} {part['text']}" if "text" in part else f"file {part['source']['mimeType']}"
    yield from (f"call {each['function']['name']}" for each in message.get("toolCalls", ()))


def _ai_sdk_lines(message: Any) -> Iterator[str]:
    for part in sorted(message["parts"], key=lambda each: each["type"] == "file"):
        if "text" in part:
            yield f"{'reasoning' if part['type'] == 'reasoning' else message['role']} {part['text']}"
        elif part["type"] == "file":
            yield f"file {part['mediaType']}"
        elif part.get("toolCallId", "").startswith("call_") and "place" in part["input"]:
            yield f"call {part['type'].removeprefix('tool-')}"
            yield from [f"tool {part['output']}"] if "output" in part else []

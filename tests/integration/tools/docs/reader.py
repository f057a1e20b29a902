"""Follow a page as its reader would: `clusterctl dev` in one terminal, and a shell in another.

Starting `clusterctl` costs about a second, so the shell hands those commands to this process.
"""

import io
import json
import os
import re
import select
import signal
import socket
import subprocess
import sys
import tempfile
from contextlib import chdir, redirect_stdout, suppress
from pathlib import Path
from unittest.mock import patch

from coordinator.cli.main import run
from coordinator.local.daemons import program
from tests.support.samples import RUNNABLE, Sample
from tests.support.waiting import WAIT_S, wait_until

APP_FILE = "my_agent.py"
EXAMPLE_APP = "from worker_agent.examples.agent import app\n"
_FORWARD = """
import json, os, socket, sys
with socket.create_connection(("127.0.0.1", int(os.environ["READER_PORT"]))) as reader:
    reader.sendall(json.dumps([sys.argv[1:], os.getcwd(), sys.stdin.read()]).encode() + b"\\n")
    status, output = json.load(reader.makefile())
print(output, end="")
sys.exit(status)
"""
_PRELUDE = """
set -aeo pipefail
clusterctl() {
    case "$*" in
        "dev --app my_agent:app" | "dev "*"--app my_agent:app --stand-in") ;;  # It is already running.
        dev*|run*) command clusterctl "$@" ;;
        *"--env "* | "env set "*) command clusterctl "$@" ;;  # It reads this shell's variables.
        *) python -ISc "$READER_FORWARD" "$@" ;;
    esac
}
curl() { command curl --fail-with-body --no-progress-meter "$@"; }
"""


class Reader:
    """Works in the current directory, with the quickstart of the current environment."""

    def __init__(self, scratch: Path, addresses: dict[str, str]) -> None:
        """`addresses` has the real address for each one that the pages use."""
        self._terminal = scratch / "terminal.log"
        self._variables = scratch / "variables"
        self._addresses = addresses
        Path(APP_FILE).write_text(EXAMPLE_APP)

    def start(self) -> None:
        """Start `clusterctl dev --stand-in` and wait for its banner."""
        with self._terminal.open("w") as log:
            command = [str(program("clusterctl")), "dev", "--app", "my_agent:app", "--stand-in"]
            self._dev = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        self.wait_for("Ctrl-C stops")

    def stop(self) -> None:
        """Stop the cluster."""
        self._dev.terminate()
        self._dev.wait(WAIT_S)

    def wait_for(self, text: str, start: int = 0) -> None:
        """Wait until the first terminal shows a text, at or after an offset."""

        def is_shown() -> bool:
            shown = self._terminal.read_text()[start:]
            assert self._dev.poll() is None, shown
            assert text in shown or "fix the error" not in shown, shown
            return text in shown

        wait_until(is_shown, f"{self._terminal} shows {text!r}")

    def follow(self, samples: list[Sample], *, is_first: bool) -> None:
        """Run a page's samples. Only the first time are its files saved, and its outputs compared."""
        unsaved = {APP_FILE: EXAMPLE_APP} if is_first and all(each.file != APP_FILE for each in samples) else {}
        with patch.dict(os.environ):
            for sample in samples:
                if sample.file and is_first:
                    unsaved[sample.file] = sample.code
                elif not sample.file and sample.language in RUNNABLE:
                    self._save(unsaved)
                    print(f"running {sample.place}")  # noqa: T201 (pytest shows it after a failure)
                    code = re.sub("|".join(self._addresses), lambda found: self._addresses[found[0]], sample.code)
                    self._run(sample._replace(code=code), is_first)
            self._save(unsaved)

    def _save(self, files: dict[str, str]) -> None:
        while files:
            name, code = files.popitem()
            if not Path(name).exists() or Path(name).read_text() != code:
                start = len(self._terminal.read_text())
                Path(".new").write_text(code)
                Path(".new").replace(name)
                if name.endswith(".py"):
                    self.wait_for("reloaded in", start)

    def _run(self, sample: Sample, compares: bool) -> None:
        for script, shown in sample.commands():
            output = self._shell(script)
            if compares and shown is not None:
                assert output.strip() == shown.strip(), f"{sample.place} printed {output!r}"
        if sample.language == "python":
            with redirect_stdout(io.StringIO()) as printed, patch("sys.path", [os.getcwd(), *sys.path]):
                try:
                    exec(compile(sample.code, sample.place, "exec"), {"__name__": "__main__"})
                finally:
                    sys.modules.pop("my_agent", None)
            for line in re.findall(r"# prints: (.*)", sample.code) if compares else ():
                assert line in printed.getvalue().splitlines(), f"{sample.place} printed {printed.getvalue()!r}"

    def _shell(self, script: str) -> str:
        """Run a script that must succeed, keep its variables, and return its output."""
        with socket.create_server(("127.0.0.1", 0)) as listener, tempfile.TemporaryFile("w+") as output:
            variables = os.environ | {"READER_PORT": str(listener.getsockname()[1]), "READER_FORWARD": _FORWARD}
            command = ["bash", "-c", f'{_PRELUDE}{script}\nenv -0 > "$0"', str(self._variables)]
            with subprocess.Popen(
                command, env=variables, stdin=subprocess.DEVNULL, stdout=output, process_group=0
            ) as shell:
                try:
                    while shell.poll() is None:
                        if select.select([listener], [], [], 0.02)[0]:
                            _serve(listener.accept()[0])
                finally:
                    with suppress(ProcessLookupError):
                        os.killpg(shell.pid, signal.SIGKILL)
            output.seek(0)
            assert shell.returncode == 0, f"{script}\n{output.read()}"
            os.environ.update(dict(each.split("=", 1) for each in self._variables.read_text().split("\0")[:-1]))
            return output.read()


def _serve(connection: socket.socket) -> None:
    with connection, connection.makefile() as request:
        arguments, directory, given = json.loads(request.readline())
        output = io.TextIOWrapper(io.BytesIO(), encoding="utf-8")
        typed = io.TextIOWrapper(io.BytesIO(given.encode()), encoding="utf-8")
        with chdir(directory), redirect_stdout(output), patch("sys.stdin", typed):
            status = run(arguments)
        output.seek(0)
        connection.sendall(json.dumps([status, output.read()]).encode())

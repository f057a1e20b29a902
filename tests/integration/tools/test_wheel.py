"""The wheel, as a user who is not root gets it from pip: with the newest or oldest dependencies, and no checkout."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
import zipfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import requests

from coordinator.ui.server import PAGES
from tests.support.servers.programs import require_program
from tests.support.waiting import WAIT_S, wait_until
from tools.dev import release
from tools.dev.conda_package import CondaPackage
from tools.dev.environment import LOCK_NAME, ROOT, run_uv, source_files

pytestmark = [pytest.mark.release, pytest.mark.timeout(20 * WAIT_S)]

NOBODY = 65534
PLAIN_BYTES_MAX = 160e6
"""The bound is to notice a heavy dependency, such as NumPy, outside the extras."""
CLASSIFIERS = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["classifiers"]
PYTHONS = re.findall(r"Python :: (3\.\d+)", " ".join(CLASSIFIERS))
PURE_SOURCES = ("dkimpy", "pysyncobj")
"""These have no wheel, and only Python code."""
AGENT = """
from dataclasses import dataclass
from worker_agent import App, Context

app = App()

@dataclass
class Greeting:
    text: str

@app.task
def greet(name: str) -> Greeting:
    return Greeting(f"Hello, {name}")

@app.task
async def shout(ctx: Context, name: str) -> Greeting:
    return Greeting((await ctx.call(greet, {"name": name})).text.upper())
"""
CALLER = """
from coordinator.client import connect
from my_agent import shout

with connect() as cluster:
    print(cluster.tasks.submit(shout, {"name": "Ann"}, user="ann").result())
"""
PLAIN_CLIENT = """
import os
from importlib.util import find_spec

import requests
from pydantic import BaseModel

from worker_agent import App, BlockingContext

app = App()

class Note(BaseModel):
    data: bytes

@app.task
def echo(note: Note) -> Note:
    return note

@app.task
def ask(ctx: BlockingContext) -> str:
    assert ctx.call(echo, {"note": Note(data=bytes([255]))}).data == bytes([255])
    assert not find_spec("openai") and not find_spec("pydantic_ai")
    reply = requests.post(
        os.environ["OPENAI_BASE_URL"] + "/chat/completions",
        json={"model": "gpt-4o", "messages": [{"role": "user", "content": "Hello"}]},
        headers={"Authorization": "Bearer " + os.environ["OPENAI_API_KEY"]},
    )
    return reply.json()["choices"][0]["message"]["content"]
"""
CREW = """
import os

os.environ |= {"CREWAI_DISABLE_TELEMETRY": "true", "CREWAI_TRACING_ENABLED": "false"}

from crewai import Agent, Crew, Task

from worker_agent import App

app = App()

@app.task
def ask() -> str:
    agent = Agent(role="Greeter", goal="Greet", backstory="Polite", llm="gpt-4o")
    task = Task(description="Say hello.", expected_output="A greeting", agent=agent)
    return Crew(agents=[agent], tasks=[task]).kickoff().raw
"""


class Account:
    """Runs commands in an empty home directory, without root."""

    def __init__(self, home: Path) -> None:
        self.home = home
        (home / "app").mkdir(parents=True)
        inherited = {name: value for name, value in os.environ.items() if re.match(r"(?i)PIP_|SSL_|.*_proxy$", name)}
        self._options: dict[str, Any] = {
            "cwd": home / "app",
            "env": inherited | {"HOME": str(home), "PATH": os.defpath},
        }
        if os.getuid() == 0:
            self._options |= {"user": NOBODY, "group": NOBODY, "extra_groups": []}
            for directory in (home, home / "app"):
                os.chown(directory, NOBODY, NOBODY)

    def run(self, *command: str | Path, status: int = 0) -> str:
        done = subprocess.run(command, capture_output=True, text=True, **self._options)
        assert done.returncode == status, done.stdout + done.stderr
        return str(done.stderr if status else done.stdout)

    def install(self, python: Path, name: str, *arguments: str, bytecode: str = "--no-compile") -> Path:
        """Install into a new environment, and return the directory of its commands."""
        environment = self.home / name
        self.run(python, "-m", "venv", "--without-pip", environment)
        self.run(python, "-m", "pip", "--python", environment, "install", bytecode, *arguments)
        return environment / "bin"

    @contextmanager
    def running(self, *command: str | Path, until: str) -> Iterator[re.Match[str]]:
        """Run a command during the block, which starts once its output matches a pattern."""
        with (
            tempfile.NamedTemporaryFile() as log,
            subprocess.Popen(command, stdout=log, stderr=log, **self._options) as process,
        ):

            def match() -> re.Match[str] | None:
                output = Path(log.name).read_text()
                assert process.poll() is None, output
                return re.search(until, output)

            try:
                yield wait_until(match, f"it prints {until}", 3 * WAIT_S)
            finally:
                process.terminate()


@pytest.fixture(scope="module")
def wheel() -> Iterator[Path]:
    """The wheel, in a directory that every account can read, unlike pytest's."""
    with tempfile.TemporaryDirectory(prefix="wheel-") as directory:
        os.chmod(directory, 0o755)
        built = os.environ.get(release.WHEEL)
        yield Path(shutil.copy(built, directory)) if built else release.build(Path(directory))


def install_python(version: str, directory: Path) -> Path:
    """Return an interpreter beneath a directory that every account can read."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_CACHE_HOME", str(directory))
        return require_program(CondaPackage("python", version, "python", accepts_any_version=False))


def check_metered_call(account: Account, commands: Path, app: str) -> None:
    """Run an app's task `ask` on a cluster with the stand-in model, and check that its one call is charged."""
    (account.home / "app" / "my_agent.py").write_text(app)
    clusterctl = commands / "clusterctl"
    with account.running(clusterctl, "dev", "--app=my_agent:app", "--stand-in", until="/login#"):
        assert "stand-in" in account.run(clusterctl, "tasks", "submit", "ask", "--user=ann", "--wait")

        def groups() -> Any:
            return json.loads(account.run(clusterctl, "quota", "usage", "--user=ann", "-o", "json"))["groups"]

        [usage] = wait_until(groups, "the call is charged")
        assert (usage["calls"], usage["estimated_calls"], usage["cost_usd"] > 0) == (1, 0, True)


def test_the_wheel_has_every_file_of_the_packages(wheel: Path) -> None:
    """A new kind of data file must be added to `package-data`."""
    wanted = {
        str(each.relative_to(ROOT)) for each in source_files(ROOT) if each.parent != ROOT and each.suffix != ".md"
    }
    with zipfile.ZipFile(wheel) as archive:
        assert {name for name in archive.namelist() if ".dist-info/" not in name} == wanted


@pytest.mark.parametrize("version", [PYTHONS[0], PYTHONS[-1]])
def test_an_installation_works(wheel: Path, version: str) -> None:
    """The server passes its check and serves the dashboard, and a caller without extras is small and gets a result."""
    python = install_python(version, wheel.parent)
    account = Account(wheel.parent / version)

    caller = account.install(python, "caller", str(wheel), bytecode="--compile")
    size = sum(each.stat().st_size for each in (caller.parent / "lib").rglob("*") if each.is_file())
    assert size < PLAIN_BYTES_MAX
    for command in ("dev", "ui"):
        [line] = account.run(caller / "clusterctl", command, status=1).splitlines()
        assert "install 'fleet-coordinator[server]'" in line

    clusterctl = account.install(python, "server", f"{wheel}[server]") / "clusterctl"
    account.run(clusterctl, "dev", "check")

    (account.home / "app" / "my_agent.py").write_text(AGENT)
    with account.running(clusterctl, "dev", "--app=my_agent:app", until=r"(http://\S+)/login#(\S+)\s") as link:
        assert account.run(caller / "python", "-c", CALLER) == "Greeting(text='HELLO, ANN')\n"
        assert "shout" in account.run(caller / "clusterctl", "tasks", "list")
        with requests.Session() as browser:
            browser.post(f"{link[1]}/login", {"token": link[2]}, headers={"Origin": link[1]}).raise_for_status()
            assets = re.findall(r'"(/(?:static|vendor)/[^"]+)"', browser.get(link[1]).text)
            assert any("plotly" in each for each in assets)
            for path in [*assets, *(page.path for page in PAGES if "{" not in page.path)]:
                assert browser.get(link[1] + path, allow_redirects=False).status_code == 200, path


def test_the_lowest_versions_work(wheel: Path) -> None:
    """With every dependency at its bound, and no library for models, values keep their types and a call is metered."""
    pins = wheel.parent / "lowest.txt"
    resolve = ["compile", "--resolution=lowest-direct", "--extra=server", f"--python={sys.executable}"]
    resolve += [f"--python-version={PYTHONS[0]}", f"--output-file={pins}", str(ROOT / "pyproject.toml")]
    run_uv(ROOT, resolve, "finding the lowest versions")
    pins.chmod(0o644)
    account = Account(wheel.parent / "lowest")
    python = install_python(PYTHONS[0], wheel.parent)
    commands = account.install(python, "server", f"{wheel}[server]", f"--constraint={pins}")
    account.run(commands / "clusterctl", "dev", "check")
    check_metered_call(account, commands, PLAIN_CLIENT)


@pytest.mark.parametrize("platform", ["x86_64-manylinux_2_28", "aarch64-manylinux_2_28", "windows"])
@pytest.mark.parametrize("version", PYTHONS)
def test_no_locked_package_needs_a_compiler(tmp_path: Path, version: str, platform: str) -> None:
    """Each one has a wheel for every supported Python, or is pure Python."""
    target = [f"--python={sys.executable}", f"--python-version={version}", f"--python-platform={platform}"]
    wheels_only = ["--only-binary=:all:", *(f"--no-binary={name}" for name in PURE_SOURCES)]
    install = ["install", "--dry-run", "--no-deps", f"--target={tmp_path}", f"--requirement={ROOT / LOCK_NAME}"]
    run_uv(ROOT, [*install, *target, *wheels_only], "finding the wheels")


def test_crewai_can_be_installed_beside_it(wheel: Path) -> None:
    """CrewAI needs an older pydantic and openai than `ctx.llm` does, and its calls are metered all the same."""
    account = Account(wheel.parent / "crewai")
    python = install_python(PYTHONS[0], wheel.parent)
    # Without its bound, pip could settle for an ancient CrewAI.
    crewai = ["crewai>=1.15", "--ignore-requires-python"]  # It does not declare Python 3.14 yet.
    commands = account.install(python, "server", f"{wheel}[server]", *crewai, bytecode="--compile")
    check_metered_call(account, commands, CREW)

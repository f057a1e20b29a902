"""Reloading, the terminal's output, `chat` and `run`, on one `clusterctl dev`."""

from __future__ import annotations

import json
import re
import urllib.error
import urllib.request
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from coordinator.apps.dev.quickstart import save_directory
from coordinator.client import ClusterClient, connect
from coordinator.common.model.errors import InvalidArguments, TaskFailed
from coordinator.local.local_cluster import make_config
from tests.integration.coordinator.apps.dev.test_quickstart import Running
from tests.support.apps import edited
from tests.support.forking import run_clusterctl
from tests.support.waiting import WAIT_S, wait_until
from worker_agent.base.process.restrictions import kernel

SOURCE = Path(edited.__file__).read_text()
ADDITIONS = """
from worker_agent.webhooks import Reply, Verifier
from parts.new import added

app.task(added, pool="new")

class Anyone(Verifier):
    async def verify(self, request):
        return "event"

app.webhook("/hook", verify=Anyone())(lambda request: Reply("hooked"))
"""
GRAPH = """
from langgraph.graph import START, MessagesState, StateGraph
from worker_agent import current_context
from worker_agent.integrations.langgraph import durable

def finished(state):
    return {"messages": [("ai", effect("node"))]}

async def outer(said):
    said += await current_context().step("inner", effect, " inner")
    if os.environ.get("THEN") != "return":
        raise ValueError(said)
    return said

async def failing(state):
    return {"messages": [("ai", await current_context().step("outer", outer, state["messages"][-1].content))]}

graph = durable(StateGraph(MessagesState).add_sequence([finished, failing]).add_edge(START, "finished").compile())

@app.task(attempts_max=1)
async def think():
    return (await graph.ainvoke({"messages": [("user", "hi")]}))["messages"][-1].content
"""
TAKER = """
async def wait_for_gate():
    while not os.path.exists("both-submitted"):
        await asyncio.sleep(0.05)

@app.task(attempts_max=1, serial=True)
async def taker(ctx: Context, text: str):
    await ctx.step("gate", wait_for_gate)
    taken = await ctx.take_pending()
    raise ValueError([text, *(each.arguments["text"] for each in taken)])
"""
TALK = """
@app.task(serial="thread", chat=True)
async def talk({parameter}) -> str:
    return "{parameter}"
"""

two_workers = pytest.mark.parametrize("started", [2], indirect=True, ids=["two workers"])


def clusterctl(directory: Path, *arguments: str, typed: str = "", **variables: str) -> tuple[int, str]:
    done = run_clusterctl(*arguments, typed=typed, directory=directory, variables=variables, merges_output=True)
    return done.returncode, done.stdout


@dataclass
class Project:
    directory: Path
    dev: Running
    client: ClusterClient

    def save(self, text: str, expected: str = "reloaded in", name: str = "mine.py") -> str:
        """Save by renaming, as editors do, and return the terminal's output up to the expected words."""
        start, path = len(self.dev.log.read_text()), self.directory / name
        path.parent.mkdir(exist_ok=True)
        path.with_suffix(".tmp").write_text(text)
        path.with_suffix(".tmp").replace(path)
        wait_until(lambda: expected in self.dev.log.read_text()[start:], f"the terminal says {expected!r}")
        return self.dev.log.read_text()[start:]

    def call(self, name: str, user: str = "ann", **arguments: object) -> object:
        return self.client.tasks.submit(name, arguments, user=user).result(WAIT_S)

    def ctl(self, *arguments: str, typed: str = "", **variables: str) -> tuple[int, str]:
        config = str(self.dev.directory / "cluster.toml")
        return clusterctl(self.directory, "--config", config, *arguments, typed=typed, **variables)


@pytest.fixture(scope="module")
def started(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Project]:
    """It has one worker unless a test asks for two, because each one imports the app again after every edit."""
    directory, config = tmp_path_factory.mktemp("project"), make_config(1, getattr(request, "param", 1))
    (directory / "mine.py").write_text(SOURCE)
    (directory / "helper.py").write_text("WORD = 'a'")
    placement = replace(config.placement, shards=4, replicas=len(config.workers))
    save_directory(directory / "cluster", replace(config, placement=placement))
    dev = Running(directory / "cluster", directory / "output.log", "--app", "mine:app")
    try:
        dev.wait_for("Ctrl-C stops everything")
        with connect(config=dev.directory / "cluster.toml") as client:
            yield Project(directory, dev, client)
    finally:
        assert dev.end() == 0


@pytest.fixture
def project(started: Project) -> Project:
    if (started.directory / "mine.py").read_text() != SOURCE:
        started.save(SOURCE)
    if (started.directory / "helper.py").read_text() != "WORD = 'a'":
        started.save("WORD = 'a'", name="helper.py")
    return started


def test_the_terminal_shows_prints_logs_tracebacks_and_how_to_debug(project: Project) -> None:
    """Each line has its task and user. The app's and the cluster's own writes to the directory reload nothing."""
    reloads = project.dev.log.read_text().count("reloaded")
    assert project.dev.submit_printed_task().startswith("one")
    with pytest.raises(TaskFailed):
        project.call("debug", number=0)
    said = project.dev.wait_for("attempt 1 failed: ZeroDivisionError")
    for line in (r"printed \x1b[2J", "WARNING task: logged", "    return 1 / number"):
        assert f"[debug ann] {line}" in said
    assert """debug with: clusterctl run mine:app debug --user ann --args '{"number":0}'""" in said
    assert said.count("reloaded") == reloads


def test_chat_streams_and_answers_a_childs_approval(project: Project) -> None:
    """A mistyped answer is asked for again, and streamed text is not repeated."""
    status, said = project.ctl("chat", "chat", "--user", "cy", typed="hi\npay\nnope\nn\nbye\n")
    assert status == 0, said
    assert re.search(r"(?s)one 1\n.*approve waits for approval.\nthat is not.*False one\n.*one 3\n$", said)
    assert not project.client.threads.list(user="cy").threads


def test_chat_in_a_thread_answers_waits_that_are_not_the_users(project: Project) -> None:
    """Neither a child's wait nor one for somebody else is in the transcript."""
    status, said = project.ctl("chat", "turn", "--user", "dee", typed="pay\ny\nn\nhi\n")
    expected = "approve waits for approval.\nturn waits for manager.\nTrue one False\none 3 in main\n"
    assert (status, said) == (0, expected)


@pytest.mark.full
def test_a_replay_sees_what_the_failed_attempt_saw_and_changes_nothing(project: Project) -> None:
    """It stops at each kind of new call, and nothing is left of it once the user is erased."""
    client = project.client
    client.state.put("di", "mood", b'"calm"')
    client.blobs.put("di", "file", b"content")
    with pytest.raises(TaskFailed, match=r"calm \[1\] noted"):
        (task := client.tasks.submit("everything", user="di")).result(WAIT_S)
    client.state.put("di", "mood", b'"changed"')
    endings = {
        "": (1, "raise ValueError(seen)\nValueError: calm [1] noted"),
        "return": (0, "\ncalm [1] noted"),
        "step": (1, 'await ctx.step("second", effect, "second")'),
        "read": (1, "stopped: ReadState other"),
        "model": (1, "stopped: step"),
        "cache": (1, "stopped: ctx.cache"),
        "connect": (1, "stopped: a network call"),
        "write": (1, "stopped: a change to effects"),
        "wait": (1, "stopped: the handler begins a wait"),
    }
    outcomes = {then: project.ctl("replay", "mine:app", task.id, THEN=then) for then in endings}
    for then, (status, said) in outcomes.items():
        assert (status, endings[then][1] in said) == (endings[then][0], True), said
    assert len((project.directory / "effects").read_text().splitlines()) == 1
    assert client.state.get("di", "seen") is None
    assert project.ctl("tasks", "list", "--user", "di")[1].count("lazy") == 2
    assert not any("ReadState" in line.text for line in task.logs())
    client.users.erase("di")
    assert "not found" in project.ctl("replay", "mine:app", task.id)[1]


@pytest.mark.full
def test_a_replay_gets_the_messages_that_the_attempt_took(project: Project) -> None:
    project.save(SOURCE + TAKER)
    task = project.client.tasks.submit("taker", {"text": "first"}, user="tia")
    project.client.tasks.submit("taker", {"text": "second"}, user="tia")
    (project.directory / "both-submitted").touch()
    with pytest.raises(TaskFailed, match="second"):
        task.result(WAIT_S)
    assert "ValueError: ['first', 'second']" in project.ctl("replay", "mine:app", task.id)[1]


@pytest.mark.full
@pytest.mark.skipif(not kernel.landlock_abi(), reason="needs Landlock")
def test_a_replay_enters_a_failed_graph_and_its_unfinished_step(project: Project) -> None:
    """It reaches the line that failed, and a fix runs to the end. Repeating a finished call would stop it."""
    project.save(SOURCE + GRAPH)
    with pytest.raises(TaskFailed, match="node inner"):
        (task := project.client.tasks.submit("think", user="gil")).result(WAIT_S)
    (project.directory / "effects").unlink()
    assert "raise ValueError(said)\nValueError: node inner" in project.ctl("replay", "mine:app", task.id)[1]
    status, said = project.ctl("replay", "mine:app", task.id, THEN="return")
    assert (status, said.splitlines()[-1]) == (0, "node inner"), said


@pytest.mark.full
def test_editing_a_prompt_reloads(project: Project) -> None:
    """So does creating one that the import has missed."""
    reading = SOURCE.replace('"one"', 'Path("my-prompts/system.md").read_text()')
    assert "FileNotFoundError" in project.save(reading, "still serving")
    for count, word in enumerate(("kind", "brief"), 1):
        project.save(word, name="my-prompts/system.md")
        assert project.call("chat", "hal", message="hi") == f"{word} {count}"


@pytest.mark.full
def test_a_message_fits_parameters_that_have_just_changed(project: Project) -> None:
    """The client and the gateway turn a message into arguments with their own copies of the catalog."""
    gateway = next(iter(project.client.tasks.catalog().instances.values())).gateway_address
    headers = {"Authorization": f"Bearer {project.client.tokens.create('phone', user='ida')}"}
    body = json.dumps({"model": "talk", "messages": [{"role": "user", "content": "hi"}]}).encode()
    completion = urllib.request.Request(f"http://{gateway}/v1/chat/completions", body, headers)
    for parameter in ("message: str", "messages: list[dict]", "message: str"):
        project.save(SOURCE + TALK.format(parameter=parameter))
        with urllib.request.urlopen(completion, timeout=WAIT_S) as response:
            assert json.load(response)["choices"][0]["message"]["content"] == parameter
        assert project.client.threads.post("talk", "hi", user="ida", thread="t").result(WAIT_S) == parameter


@pytest.mark.smoke("clusterctl dev")
def test_an_edit_keeps_state_and_waiting_and_running_tasks(project: Project) -> None:
    """A running task ends with the old code, also in a module that it imports late. A waiting one gets the new."""
    tasks, gate = project.client.tasks, project.directory / "gate"
    assert project.call("chat", "bob", message="hi") == "one 1"
    project.save("WORD = 'b'", name="helper.py")
    running, waiting = tasks.submit("lazy", {"gate": str(gate)}), tasks.submit("approve")
    next(iter(running.stream(WAIT_S)))
    wait_until(lambda: "approval" in waiting.get().waiting_reason, "the task waits")
    project.save("WORD = 'c'", name="helper.py")
    version = project.save(SOURCE.replace('"one"', '"two"')).split()[-1]
    assert (project.call("chat", "bob", message="hi"), project.call("lazy")) == ("two 2", "two c")
    gate.touch()
    waiting.signal("approval")
    assert (running.result(WAIT_S), waiting.result(WAIT_S)) == ("one b", "True two")
    assert running.get().attempts[-1].app_version not in ("", version)
    assert version in project.ctl("tasks", "show", waiting.id)[1]
    wait_until(lambda: project.ctl("pools", "show", "default")[1].count(version) == 1, "the pool shows it")


@pytest.mark.full
def test_tasks_pools_signatures_and_webhooks_follow_the_code(project: Project) -> None:
    """They come and go, also when the edit needs a package that is written afterwards."""
    url = f"http://{project.client.tasks.catalog().instances['w1'].gateway_address}/hook"
    project.save(SOURCE.replace("message", "text") + ADDITIONS + "app.task(added, name='also')", "still serving")
    project.save("def added():\n    return 7", name="parts/new.py")
    assert (project.call("added"), project.call("also"), project.call("chat", "fay", text="hi")) == (7, 7, "one 1")
    with pytest.raises(InvalidArguments):
        project.call("chat", message="hi")
    with urllib.request.urlopen(url, b"", WAIT_S) as reply:
        assert reply.read() == b"hooked"
    assert "removed added, also" in project.save(SOURCE)
    assert "added" not in project.client.tasks.catalog().tasks
    with pytest.raises(urllib.error.HTTPError, match="404") as refusal:
        urllib.request.urlopen(url, b"", WAIT_S)
    refusal.value.close()


@pytest.mark.parametrize(
    ("arguments", "typed", "status", "expected"),
    [
        (["debug", "--args", '{"number": 4}'], "p number * 11\nc\n", 0, "(Pdb) 44\n(Pdb) 0.25\n"),
        (["chat", "--user", "ann", "--args", '{"message": "pay"}'], "y\n", 0, "waits for approval.\nTrue one\n"),
        pytest.param(
            ["turn", "--user", "ann", "--message", "hi", "--args", '{"word": "a"}'],
            "",
            0,
            "a 1 in main\n",
            marks=pytest.mark.full,
        ),
        pytest.param(["approve"], "", 1, "error: the input ended", marks=pytest.mark.full),
    ],
)
def test_run_needs_no_cluster(tmp_path: Path, arguments: list[str], typed: str, status: int, expected: str) -> None:
    """The debugger and the questions for signals read the terminal."""
    (tmp_path / "mine.py").write_text(SOURCE)
    found, said = clusterctl(tmp_path, "run", "mine:app", *arguments, typed=typed, XDG_STATE_HOME=str(tmp_path))
    assert (found, expected in said) == (status, True), said


QUOTES = """
from pydantic import BaseModel

class Quote(BaseModel):
    cents: int = 0

class Withdrawn(Quote):
    pass

@app.task
async def pay(quote: Quote) -> Quote:
    return Withdrawn()
"""


@pytest.mark.full
def test_no_field_or_class_is_silently_replaced(project: Project) -> None:
    """A typo, a subclass, a look-alike union and a rename after the submission each give an error."""
    project.save(SOURCE + QUOTES)
    with pytest.raises(InvalidArguments, match="cent"):
        project.client.tasks.submit("pay", {"quote": {"cent": 5}})
    task = project.client.tasks.submit("pay", {"quote": {"cents": 5}})
    with pytest.raises(TaskFailed, match="Withdrawn would be read as Quote"):
        task.result(WAIT_S)
    project.save(SOURCE + QUOTES.replace("quote: Quote", "quote: Quote | Withdrawn"), "can look the same in JSON")
    project.save(SOURCE + QUOTES.replace("cents", "amount"))
    project.client.queues.redrive([task.id])
    with pytest.raises(TaskFailed, match=r"quote\.cents.*AliasChoices"):
        project.client.tasks.handle(task.id).result(WAIT_S)


@pytest.mark.full
@two_workers
def test_the_old_code_survives_broken_edits_and_a_crash(project: Project) -> None:
    """The process that replaces a crashed one, and the isolated one, ignore the files."""
    hook = "app.on_startup(lambda: 1 / 0)"
    assert f"mine.py:{SOURCE.count(chr(10)) + 1}: ZeroDivisionError" in project.save(SOURCE + hook, "still serving")
    project.save("print('hanging')\nimport time\ntime.sleep(999)", "hanging")
    assert project.call("chat", "eve", message="hi") == "one 1"
    assert project.save("\ndef broken(:", "still serving").count("mine.py:2: SyntaxError") == 1
    project.save("WORD = 'b'", "still serving", "helper.py")
    assert project.call("lazy", crash=True) == project.call("lazy") == "one a"


@pytest.mark.full
@two_workers
def test_dropping_a_pipeline_does_not_bring_back_the_old_definitions(project: Project) -> None:
    """During the switch, a worker must not take the old code's pipeline for one that it has yet to register."""
    task = "\n@app.task\nasync def {}(value: int = 0) -> int:\n    return value + 1\n"
    project.save(SOURCE + task.format("add") + "app.pipeline('add_two', add, add)\n")
    assert project.call("add_two") == 2
    version = project.save(SOURCE + task.format("increase")).split()[-1]
    assert project.call("increase") == 1
    assert not project.client.tasks.catalog().pipelines
    wait_until(lambda: project.ctl("pools", "show", "default")[1].count(version) == 2, "both show the version")

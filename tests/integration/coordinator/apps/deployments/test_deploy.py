"""`clusterctl deploy` on one machine. The command and the workers run in a link to the latest edit of the app."""

from __future__ import annotations

import itertools
import json
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import httpx
import psutil
import pytest

from coordinator.api import records
from coordinator.api.v1.blob_pb2 import ListBlobsRequest
from coordinator.apps.deployments.cli.calls import DeployCalls
from coordinator.apps.deployments.cli.command import EXIT_WOULD_REFUSE
from coordinator.client import ClusterClient, TaskHandle
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.console.session import Session
from coordinator.common.model.blob_layout import RELEASES_KEY
from coordinator.common.model.errors import CoordinatorError, Forbidden, InvalidArguments, Refused
from coordinator.common.tls.certificates import Role, leaf_files
from coordinator.common.tls.credentials import Credentials, load
from coordinator.features.auth.enrolment.join import join_cluster
from coordinator.local.daemons import program
from tests.support import apps
from tests.support.access import address_of, certify, error_of
from tests.support.app_cluster import wait_for_instances
from tests.support.cluster import Cluster, unique_name
from tests.support.files import list_files, read_files
from tests.support.forking import run_clusterctl
from tests.support.gateway import gateway_address
from tests.support.handlers import handlers_of
from tests.support.waiting import WAIT_S, wait_until
from tools.dev.environment import ROOT
from worker_agent.testing import StandInModel

SOURCE = Path(apps.__file__).with_name("reloaded.py").read_text()
TWO = SOURCE.replace('"one"', '"two"')
HANGING_HOOK = "\n@app.on_startup\nasync def hang():\n    await until_exists({gate!r})\n"
WEBHOOK = '\napp.webhook("/hook", verify=SlowVerifier())(hook)\n'
"""Only the tests that call it add it, because it costs each deployment another process."""
FILE_TASKS = """
import pathlib
PROMPT = pathlib.Path("prompt.txt").read_text()

@app.task
def read_file(path: str) -> list[str]:
    return [PROMPT, pathlib.Path(path).read_text()]

@app.task
async def write_file(ctx) -> None:
    await ctx.step("write", pathlib.Path("out.txt").touch)
"""
PIPELINE = '\napp.pipeline("steps", ask)\n'
OTHER_PROJECT = """
from worker_agent import App

app = App()

@app.task
def translate() -> None: ...

@app.task
def ask() -> None: ...
"""
YEARLY = "0 0 1 1 *"
WORKERS: dict[str, dict[str, Any]] = {
    "w1": {"app": "shop:app"},
    "w2": {"app": "shop:app", "stateless": True},
    "w3": {"app": "shop:app"},
    "w4": {"app": ""},
}

with_fleet = pytest.mark.parametrize("started", ["fleet"], indirect=True)


class Site:
    """The files of a deployment, and the cluster that runs them."""

    cluster: Cluster
    client: ClusterClient

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.current = directory / "current"
        self.libraries = directory / "site-packages"
        self.env_file = directory / "cluster" / "worker.env"
        self.outage_file = directory / "outage"
        self.original_releases: Sequence[records.Release] = []
        """The history when the workers last had the unchanged app."""
        self._edit_numbers = itertools.count()
        self.libraries.mkdir()
        self.env_file.parent.mkdir()

    def write(self, source: str = SOURCE, *, price: int = 1, variables: str = "GREETING=hello") -> None:
        """Put the app into a new directory, and point the link at it. Set the machine's library and variables."""
        edit = self.directory / "edits" / str(next(self._edit_numbers))
        edit.mkdir(parents=True)
        (edit / "shop.py").write_text(source)
        (self.directory / "next").symlink_to(edit)
        (self.directory / "next").replace(self.current)
        (self.libraries / "pricing.py").write_text(f"PRICE = {price}")
        self.env_file.write_text(f"OUTAGE_FILE={self.outage_file}\n{variables}\n")

    def start_daemons(self) -> None:
        with pytest.MonkeyPatch.context() as patch:
            patch.chdir(self.current)
            patch.setenv("PWD", str(self.current))
            patch.setenv("PYTHONPATH", str(self.libraries), prepend=os.pathsep)
            self.cluster.start()

    def try_command(self, *arguments: str, **shell: str) -> tuple[int, str]:
        """Run clusterctl with some variables in its shell, and return its exit status and output."""
        command = ["--config", str(self.cluster.config_path), *arguments]
        variables = {"PYTHONPATH": str(self.libraries), **shell}
        done = run_clusterctl(*command, directory=self.current, variables=variables, merges_output=True)
        return done.returncode, done.stdout

    def try_deploy(self, *arguments: str, **shell: str) -> tuple[int, str]:
        return self.try_command("deploy", *arguments, **shell)

    def run_deploy(self, *arguments: str, **shell: str) -> str:
        return self.run("deploy", *arguments, **shell)

    def run(self, *arguments: str, **shell: str) -> str:
        status, said = self.try_command(*arguments, **shell)
        assert status == 0, said
        return said

    def deploy(self, source: str, *arguments: str, **shell: str) -> str:
        self.write(source)
        return self.run_deploy(*arguments, **shell)

    def listed(self) -> records.AppReleases:
        (app,) = self.client.deployments.list()
        return app

    @contextmanager
    def calls_as(self, caller: Credentials) -> Iterator[DeployCalls]:
        with closing(Session()) as session:
            session.connect([master.grpc_address for master in self.cluster.config.masters], caller)
            yield session.client(DeployCalls)

    def admit_instance(self, pool: str) -> Credentials:
        node_id = unique_name(pool)
        token, address = self.client.join_tokens.create(node_id=node_id, pools=[pool])
        join_cluster(address, token.encode(), node_id, self.directory / node_id)
        return load(leaf_files(self.directory / node_id / "certificates", Role.WORKER, node_id))

    def call(self, name: str, user: str = "", **arguments: object) -> object:
        return self.client.tasks.submit(name, arguments, user=user).result(WAIT_S)

    def new_gate(self) -> Path:
        return self.directory / unique_name("gate")

    def start_slow(self, gate: Path, **arguments: object) -> TaskHandle[object]:
        """Return a task that is in its first step, until the gate exists."""
        task = self.client.tasks.submit("slow", {"gate": str(gate), **arguments})
        with closing(task.stream(WAIT_S)) as output:
            next(output)
        return task

    @property
    def worker(self) -> psutil.Process:
        return psutil.Process(self.cluster.process("w1").process_id)

    def wait_for_old_processes_to_end(self, current_count: int = 1) -> None:
        wait_until(lambda: len(handlers_of(self.worker.pid)) == current_count, "only the current processes remain")


@pytest.fixture(scope="module")
def started(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    """It has one worker, unless a test is marked `with_fleet`."""
    is_fleet = hasattr(request, "param")
    if is_fleet:
        request.getfixturevalue("bubblewrap")

    def configure(config: ClusterConfig) -> ClusterConfig:
        return replace(
            config,
            placement=replace(config.placement, shards=4, replicas=1),
            tasks=replace(config.tasks, backoff_s=0.05),
            workers=tuple(replace(worker, **WORKERS[worker.id]) for worker in config.workers),
        )

    site = Site(tmp_path_factory.mktemp("site"))
    site.write()
    workers = len(WORKERS) if is_fleet else 1
    with Cluster(site.directory / "cluster", masters=1, workers=workers, change=configure) as site.cluster:
        for worker_id in site.cluster.worker_ids:
            site.cluster.process(worker_id).arguments = ("--env-file", str(site.env_file))
        if is_fleet:  # Unlike w2, it has a shard worker's certificate.
            site.cluster.process("w3").arguments += ("--stateless",)
        site.start_daemons()
        site.cluster.wait_ready()
        wait_for_instances(site.cluster)
        site.client = site.cluster.client()
        yield site


@pytest.fixture
def site(started: Site) -> Site:
    started.outage_file.unlink(missing_ok=True)
    started.write()
    listed = started.listed()
    for variable in listed.variables:
        started.run("env", "unset", "--force", variable.name, "--pool", variable.pool)
    if list(listed.releases) != list(started.original_releases):
        started.run_deploy("--force", "--remove-tasks", "--grace", "0")
        started.original_releases = started.listed().releases
    return started


@pytest.mark.smoke("releases")
def test_no_request_fails_and_no_stream_breaks_during_deployments(site: Site) -> None:
    """Streamed turns and webhooks go on through a deployment, a failed one, one without grace, and a rollback."""
    site.deploy(SOURCE + WEBHOOK)
    token = site.client.tokens.create(unique_name("load"))
    url = f"http://{gateway_address(site.cluster, 'w1')}"
    is_done = threading.Event()
    answers: list[str] = []

    def talk(http: httpx.Client) -> str:
        headers = {"Authorization": f"Bearer {token}", "Accept": "text/event-stream"}
        response = http.post("/v1/tasks/talk", params={"user": unique_name("ann")}, json={}, headers=headers)
        lines = response.raise_for_status().text.splitlines()
        events = [line.removeprefix("event: ") for line in lines if line.startswith("event: ")]
        assert [event for event in events if event in ("output", "retract", "error", "done")] == [
            *["output"] * 5,
            "done",
        ], response.text
        last = [line for line in lines if line.startswith("data: ")][-1]
        return f"talk {json.loads(last.removeprefix('data: '))['result']}"

    def call_webhook(http: httpx.Client) -> str:
        return f"hook {http.post('/hook').raise_for_status().text}"

    def repeat(request: Callable[[httpx.Client], str]) -> None:
        with httpx.Client(base_url=url, timeout=WAIT_S) as http:
            while not is_done.is_set():
                answers.append(request(http))

    def wait_for_answers(word: str) -> None:
        expected = {f"talk {word}", f"hook {word}"}
        wait_until(lambda: expected <= set(answers) or any(each.done() for each in callers), f"{word} answers")

    with ThreadPoolExecutor(8) as threads:
        callers = [threads.submit(repeat, request) for request in [talk] * 6 + [call_webhook] * 2]
        try:
            wait_for_answers("one")
            said = site.deploy(TWO + WEBHOOK)
            wait_for_answers("two")
            site.write("import missing")
            assert site.try_deploy()[0] == 1
            site.deploy(SOURCE.replace('"one"', '"three"') + WEBHOOK, "--grace", "0")
            wait_for_answers("three")
            answers.clear()
            site.run("releases", "rollback")
            wait_for_answers("two")
        finally:
            is_done.set()
        for caller in callers:
            caller.result()
    assert "w1: serving" in said


@pytest.mark.full
def test_a_relative_path_means_the_release_and_never_the_workers_directory(site: Site) -> None:
    """So it is for the rehearsal, for a handler, and for the process that replaces a crashed one."""
    site.write(SOURCE + FILE_TASKS)
    (site.current / "prompt.txt").write_text("deployed")
    (site.current / "index.pkl").touch()
    (site.current / ".gitignore").write_text("*.txt")
    status, said = site.try_deploy("--dry-run")
    assert status != 0
    assert "FileNotFoundError" in said

    (site.current / ".gitignore").write_text("*.pkl")
    said = site.run_deploy()
    assert "added prompt.txt" in said
    assert "ignored index.pkl" in said
    (site.current / "prompt.txt").write_text("on this machine")
    assert site.call("read_file", path="prompt.txt") == ["deployed", "deployed"]
    site.call("describe", crash=True)
    assert site.call("read_file", path="prompt.txt") == ["deployed", "deployed"]
    with pytest.raises(CoordinatorError, match="lists as ignored"):
        site.call("read_file", path="index.pkl")
    with pytest.raises(CoordinatorError, match="directory is read-only"):
        site.call("write_file")


@pytest.mark.full
def test_a_deployment_brings_libraries_and_variables_and_nothing_else_does(site: Site) -> None:
    """Neither SIGHUP nor the process that replaces a crashed one reads the app's files or variables."""
    site.write(TWO, variables="GREETING=changed")
    site.worker.send_signal(signal.SIGHUP)
    assert site.call("describe", crash=True) == site.call("describe") == ["one", 1, "hello"]
    site.write(price=20, variables="")
    site.run_deploy()
    assert site.call("describe") == ["one", 20, None]
    site.write(price=300)
    assert "the files have not changed" in site.run_deploy()
    assert site.call("describe") == ["one", 300, "hello"]


@pytest.mark.full
def test_a_deployment_changes_the_model_and_names_the_variables_that_need_a_restart(site: Site) -> None:
    """The model comes from the file and not from a variable, and a failed deployment changes nothing."""
    config_path = site.cluster.config_path
    original = config_path.read_text()

    def deploy_with(*variables: str) -> tuple[int, str]:
        site.write(variables="\n".join([*provider, *variables]))
        return site.try_deploy()

    with StandInModel(default=lambda request: request.model) as model:
        provider = [f"{name}={value}" for name, value in model.environment.items()]
        try:
            config_path.write_text(f'{original}\n[llm]\nmodel = "from-the-file"\n')
            status, said = deploy_with(
                "CLUSTER__LLM__MODEL=anthropic:claude-sonnet-4-5", "CLUSTER__LOGGING__LEVEL=error"
            )
            assert status == 0, said
            assert "warning: restart w1 to apply the change of CLUSTER__LOGGING__LEVEL\n" in said
            assert "CLUSTER__LLM__MODEL is shadowed" in said
            assert site.call("ask") == "from-the-file"

            for variable, reason in ("CLUSTER__LLM__MODLE=x", "MODLE"), ("CLUSTER__LLM__API_KEY_FILE=key", "restart"):
                status, said = deploy_with(variable)
                assert (status, reason in said) == (1, True), said
            assert site.call("ask") == "from-the-file"

            status, said = deploy_with()
            assert (status, "restart" in said) == (0, False), said
            assert site.call("ask") == "from-the-file"
        finally:
            config_path.write_text(original)


@pytest.mark.full
@pytest.mark.parametrize(
    ("addition", "variables", "reason"),
    [
        ("import missing", "", "ModuleNotFoundError"),
        ("os._exit(3)", "", "exit status 3"),
        ("app.on_startup(lambda: 1 / 0)", "", "a startup hook failed"),
        ("@app.health_check\ndef database():\n    raise OSError('password')", "", "check database failed: OSError"),
        ("", "password", "worker.env"),
        ("import worker_agent.handler.pinning as p\np.__version__ = '99'", "", "but 99 is installed; restart it"),
    ],
)
def test_after_a_failure_the_old_version_goes_on(site: Site, addition: str, variables: str, reason: str) -> None:
    """The command says why, without secrets. The catalog keeps the old parameters, and no process remains."""
    version = site.client.deployments.get("w1").version
    site.write(TWO.replace("crash", "burn") + addition, variables=variables)
    status, said = site.try_deploy()
    assert (status, reason in said, "nothing was deployed" in said) == (1, True, True), said
    assert site.client.deployments.get("w1").version == version
    assert "password" not in said
    assert site.call("describe", crash=False) == ["one", 1, "hello"]
    site.wait_for_old_processes_to_end()


@pytest.mark.full
def test_an_outage_that_fails_both_versions_does_not_prevent_a_deployment(site: Site) -> None:
    site.outage_file.touch()
    assert "these health checks fail, as they did before: provider" in site.deploy(TWO)


@pytest.mark.full
def test_running_attempts_finish_on_the_old_code_until_a_grace_period_ends(site: Site) -> None:
    """That holds for an isolated attempt too, and through further deployments. A shorter period applies to all."""
    gate = site.new_gate()
    last_gate = site.new_gate()
    isolated = site.start_slow(gate, crash=True)
    shared = site.start_slow(gate)
    hurried = site.start_slow(last_gate)
    assert "3 running task(s) still have the old code" in site.deploy(TWO)
    assert site.call("describe", crash=True) == ["two", 1, "hello"]
    site.deploy(TWO.replace("crash", "burn"))
    with pytest.raises(InvalidArguments):
        site.call("describe", crash=False)
    gate.touch()
    assert isolated.result(WAIT_S) == shared.result(WAIT_S) == ["one", "one"]
    site.deploy(TWO, "--grace", "0")
    last_gate.touch()
    assert hurried.result(WAIT_S) == ["one", "two"]
    site.wait_for_old_processes_to_end()


@pytest.mark.full
@pytest.mark.parametrize("changed", ["code", "variable"])
def test_a_rollback_resumes_paused_tasks(site: Site, changed: str) -> None:
    """So does the return of a variable, although the version has stayed the same."""
    site.run_deploy()
    task = site.client.tasks.submit("order")
    wait_until(lambda: "approval" in task.get().waiting_reason, "the task waits")
    if changed == "code":
        site.write(SOURCE.replace('"reserve"', '"charge"'))
    else:
        site.write(variables="FIRST_STEP=charge")
    site.run_deploy("--force", "--grace", "0")
    site.wait_for_old_processes_to_end()
    task.signal("approval")
    wait_until(lambda: "paused" in task.get().waiting_reason, "the task is paused")
    site.write()
    site.run("releases", "rollback" if changed == "code" else "reload")
    assert task.result(WAIT_S) == "one"


@pytest.mark.full
@pytest.mark.parametrize("changed", ["code", "variable"])
def test_a_deployment_that_would_pause_a_task_is_refused_unless_it_is_forced(site: Site, changed: str) -> None:
    """The rehearsal finds the machine's variables by itself. A paused task refuses nothing."""
    task = site.client.tasks.submit("order")
    wait_until(lambda: "approval" in task.get().waiting_reason, "the task waits")
    if changed == "code":
        site.write(TWO.replace('"reserve"', '"charge"'))
    else:
        site.write(TWO, variables="FIRST_STEP=charge")
    status, said = site.try_deploy()
    assert (status, f"would pause: 1 of task order, such as {task.id}" in said) == (1, True), said
    assert site.call("describe")[0] == "one"  # type: ignore[index]

    assert site.try_deploy("--force", "--grace", "0")[0] == 0
    site.wait_for_old_processes_to_end()
    task.signal("approval")
    wait_until(lambda: task.get().is_paused, "the task is paused")
    assert f"(difference {task.get().difference.id})" in said
    status, said = site.try_deploy()
    assert (status, "1 would stay paused" in said) == (0, True), said
    assert "1 would continue (1 of them paused now)" in site.deploy(SOURCE)
    assert task.result(WAIT_S) == "one"


@pytest.mark.full
def test_a_deployment_rehearses_with_the_startup_hooks(site: Site) -> None:
    """An app whose hook writes or connects is refused for a difference, and only for that."""
    task = site.client.tasks.submit("order")
    wait_until(lambda: "approval" in task.get().waiting_reason, "the task waits")
    hook = """
@app.on_startup
async def open_database():
    global FIRST_STEP
    import socket
    socket.getaddrinfo("localhost", 5432)
    FIRST_STEP = "reserve"
"""
    source = SOURCE.replace('"reserve"', '"not loaded"') + hook
    site.write(source.replace("FIRST_STEP, word", "FIRST_STEP, asyncio.sleep, 0"))
    status, said = site.try_deploy()
    assert (status, "would pause: 1 of task order" in said) == (1, True), said
    assert "1 would continue" in site.deploy(source)
    task.cancel()


@pytest.mark.full
def test_a_deployment_that_removes_the_handler_of_an_unfinished_task_is_refused(site: Site) -> None:
    """Also if the task has not started."""
    waiting = site.client.tasks.submit("order")
    delayed = site.client.tasks.submit("talk", delay_s=9_999)
    wait_until(lambda: "approval" in waiting.get().waiting_reason, "the task waits")
    renamed = SOURCE.replace("def order(", "def purchase(").replace("def talk(", "def speak(")
    site.write(renamed)
    status, said = site.try_deploy()
    assert (status, "2 would lose their handler" in said) == (1, True), said
    waiting.cancel()
    delayed.cancel()
    site.deploy(renamed, "--remove-tasks")


@pytest.mark.full
@pytest.mark.parametrize(
    ("source", "reason"),
    [
        (TWO + "import missing", "No module named 'missing'"),
        (TWO.replace("    await ctx.step(FIRST", "    os._exit(3)\n    await ctx.step(FIRST"), "exited with status 3"),
    ],
    ids=["import", "crash"],
)
def test_a_deployment_stops_if_its_rehearsal_fails(site: Site, source: str, reason: str) -> None:
    task = site.client.tasks.submit("order")
    wait_until(lambda: "approval" in task.get().waiting_reason, "the task waits")
    site.write(source)
    status, said = site.try_deploy()
    assert (status, said.count(reason), "--force" in said) == (1, 1, True), said
    assert site.call("describe") == ["one", 1, "hello"]
    task.cancel()


@pytest.mark.full
def test_the_tasks_of_two_versions_are_saved_in_turn(site: Site) -> None:
    """As the guide says, to which the refusal points."""
    wait = '    await ctx.wait_for("approval")'
    forced = SOURCE.replace(wait, f'    await ctx.step("check", word)\n{wait}')
    patched = SOURCE.replace(wait, f'    if await ctx.patched("check"):\n        await ctx.step("check", word)\n{wait}')

    def start_order() -> TaskHandle[object]:
        task = site.client.tasks.submit("order")
        wait_until(lambda: "approval" in task.get().waiting_reason, "the task waits")
        return task

    def force(source: str) -> None:
        site.deploy(source, "--force", "--grace", "0")
        site.wait_for_old_processes_to_end()

    def wake_into_pause(task: TaskHandle[object]) -> None:
        task.signal("approval")
        wait_until(lambda: task.get().is_paused, "the task is paused")

    older = start_order()
    force(forced)
    wake_into_pause(older)
    newer = start_order()
    site.write(patched)
    status, said = site.try_deploy()
    assert (status, "deploying.md#after-a-forced-change" in said) == (1, True), said

    force(patched)
    assert older.result(WAIT_S) == "one"
    wake_into_pause(newer)
    latest = start_order()
    site.deploy(forced, "--grace", "0")
    latest.signal("approval")
    assert newer.result(WAIT_S) == latest.result(WAIT_S) == "one"


@pytest.mark.full
def test_a_dry_run_reads_an_environment_file_and_deploys_nothing(site: Site, tmp_path: Path) -> None:
    """The app imports only with the file's PYTHONPATH, and the file's other variable changes a step."""
    task = site.client.tasks.submit("order")
    wait_until(lambda: "approval" in task.get().waiting_reason, "the task waits")
    env_file = tmp_path / "app.env"
    env_file.write_text(f"PYTHONPATH={site.libraries}\nFIRST_STEP=charge")
    status, said = site.try_deploy("--dry-run", "--env-file", str(env_file), PYTHONPATH="")
    task.cancel()
    assert (status, f"would pause: 1 of task order, such as {task.id}" in said) == (EXIT_WOULD_REFUSE, True), said
    assert not site.listed().variables


@pytest.mark.full
def test_a_schedule_of_a_removed_task_refuses(site: Site) -> None:
    """A dry run says so too, and the deployment goes ahead once the schedule is deleted."""
    site.client.schedules.create("greeting", "talk", user="ann", cron=YEARLY)
    site.write(SOURCE.replace("def talk(", "def speak("))
    try:
        for arguments, expected in ([], 1), (["--dry-run"], EXIT_WOULD_REFUSE):
            status, said = site.try_deploy(*arguments)
            assert (status, "task talk would be removed" in said) == (expected, True), said
    finally:
        site.client.schedules.delete("greeting", user="ann")
    site.run_deploy("--remove-tasks")


@pytest.mark.full
def test_a_release_that_removes_any_task_needs_a_confirmation(site: Site) -> None:
    """Every way to deploy asks for it, and names the tasks. The other project shares the task `ask`."""
    site.deploy(SOURCE + PIPELINE)
    names = ", ".join(sorted({*site.client.tasks.catalog().tasks, "steps"} - {"ask"}))
    releases = site.listed().releases
    site.write(OTHER_PROJECT)
    for command in ("deploy", "deploy --force -o json", "releases remove"):
        status, said = site.try_command(*command.split())
        assert status == 1, said
        assert f"removes the task(s) {names}; " in said
        assert "--remove-tasks" in said
    status, said = site.try_deploy("--dry-run", "-o", "json")
    assert (status, ", ".join(json.loads(said)["removed_tasks"])) == (EXIT_WOULD_REFUSE, names)
    assert f"removes the task(s) {names}\n" in site.run_deploy("--dry-run", "--remove-tasks")
    site.write(OTHER_PROJECT + "import only_on_the_workers")
    for command in ("deploy --force", "releases remove --force"):
        status, said = site.try_command(*command.split())
        assert (status, "may remove any of the task(s) ask, " in said) == (1, True), said
    assert site.listed().releases == releases

    assert f"warning: this release removes the task(s) {names}\n" in site.deploy(OTHER_PROJECT, "--remove-tasks")
    site.run("releases", "reload")  # The removal is confirmed only once.
    for command in ("releases rollback", "releases rollback --force"):
        status, said = site.try_command(*command.split())
        assert (status, "removes the task(s) translate; " in said) == (1, True), said
    site.run("releases", "rollback", "--remove-tasks")
    wait_until(lambda: "translate" not in site.client.tasks.catalog().tasks, "the first project is back")
    site.write(SOURCE)
    status, said = site.try_deploy()
    assert (status, "removes the task(s) steps; " in said) == (1, True), said


@pytest.mark.full
def test_earlier_releases_are_listed_and_can_be_deployed_again(site: Site) -> None:
    """They come from the cluster. Only a removal serves what is on the disk."""
    site.deploy(SOURCE)
    first = site.listed().releases[0].number
    site.deploy(TWO)
    site.write(SOURCE.replace('"one"', '"disk"'))
    assert f"from release {first}\n" in site.run("releases", "rollback")
    assert site.call("describe") == ["one", 1, "hello"]
    listing = " ".join(site.run("releases", "list", COLUMNS="200").split())
    for expected in (f"{first + 2} (current)", f"as in release {first}", "rolled back", "operator/", f"w1 {first + 2}"):
        assert expected in listing

    site.run("releases", "rollback", str(first + 1))
    assert site.call("describe") == ["two", 1, "hello"]
    assert "has no release 9999" in site.try_command("releases", "rollback", "9999")[1]
    with pytest.raises(Refused, match="releases remove"):
        list(site.client.deployments.reload("w1"))
    site.run("releases", "remove")
    assert site.call("describe") == ["disk", 1, "hello"]


@pytest.mark.full
def test_a_variable_stays_until_it_is_unset(site: Site) -> None:
    """It carries over, is not rolled back, and shadows the machine's, which the status says."""
    site.deploy(SOURCE, "--env", "GREETING", GREETING="first")
    first = site.listed().releases[0].number
    site.deploy(TWO)
    assert site.call("describe") == ["two", 1, "first"]
    site.run("env", "set", "GREETING", GREETING="second")
    site.run("releases", "rollback", str(first))
    assert site.call("describe") == ["one", 1, "second"]
    assert "GREETING is shadowed" in str(site.client.status().problems)
    site.run("env", "unset", "GREETING")
    assert site.call("describe") == ["one", 1, "hello"]
    assert "shadowed" not in str(site.client.status().problems)


@pytest.mark.full
def test_no_file_and_no_output_has_a_variables_value(site: Site) -> None:
    """That includes the logs, the audit, Raft's files, and the worker's copy of the deployment."""
    secret = unique_name("hush")
    source = SOURCE + "\n@app.task\ndef key_length():\n    return len(os.environ['SHOP_KEY'])"
    said = site.deploy(source, "--env", "SHOP_KEY", SHOP_KEY=secret)
    assert site.call("key_length") == len(secret)
    said += site.run("releases", "list", "-o", "json")
    certificates = site.directory / "reader"
    certify(site.cluster, certificates, Role.READER, "bob")
    as_reader = ["--config", str(site.cluster.config_path), "--certificate-directory", str(certificates)]
    for command in ("releases list", "env list", "status", "nodes list", "events"):
        seen = run_clusterctl(*as_reader, "-o", "json", *command.split())
        assert seen.stdout, seen.stderr
        assert site.listed().releases[0].archive_hash not in seen.stdout
        said += seen.stdout
    assert ("SHOP_KEY" in said, secret in said) == (True, False)
    assert not [path for path, content in read_files(site.cluster.directory).items() if secret.encode() in content]


@pytest.mark.full
def test_a_pools_variable_reaches_only_the_instances_of_that_pool(site: Site) -> None:
    """A worker with two pools cannot have two values, and a misspelled pool is refused."""
    site.run_deploy("--pool", "chat", "--env", "GREETING", GREETING="of chat")
    assert site.call("describe") == ["one", 1, "of chat"]
    for pool, values in ("chat", ["of chat"]), ("default", []):
        with site.calls_as(site.admit_instance(pool)) as calls:
            assert [each.value for each in calls.current("shop:app").variables] == values
    for pool, name, reason in ("default", "GREETING", "different values"), ("caht", "KEY", "has no pool 'caht'"):
        status, said = site.try_deploy("--pool", pool, "--env", name, **{name: "other"})
        assert (status, reason in said) == (1, True), said


@pytest.mark.full
def test_others_get_neither_code_nor_variables(site: Site, tmp_path: Path) -> None:
    """They are a reader, a service, and an instance of another app's pool. None learns the archive's hash."""
    site.run_deploy()
    archive_hash = site.listed().releases[0].archive_hash
    worker = address_of(site.cluster, "w1")
    list_archives = ListBlobsRequest(user=RELEASES_KEY)
    operator = certify(site.cluster, tmp_path, Role.OPERATOR, "ann")
    assert not error_of(worker, operator, "BlobService/ListBlobs", list_archives)
    for role in (Role.READER, Role.SERVICE):
        caller = certify(site.cluster, tmp_path, role, "eve")
        with site.calls_as(caller) as calls:
            assert archive_hash not in str(calls.apps())
            with pytest.raises(Forbidden):
                calls.current("shop:app")
            with pytest.raises(Forbidden):
                calls.download(archive_hash)
        assert error_of(worker, caller, "BlobService/ListBlobs", list_archives)
    with site.calls_as(site.admit_instance("other")) as calls:
        with pytest.raises(Forbidden, match="admitted for no pool"):
            calls.current("shop:app")
        with pytest.raises(Forbidden):
            calls.apps()


@pytest.mark.full
def test_a_task_that_outlasts_two_deployments_reads_its_own_data_file(site: Site) -> None:
    """Its release stays unpacked while it runs."""
    reader = """
@app.task
async def read_prompt(ctx: Context, gate: str) -> str:
    await ctx.emit("started")
    await ctx.step("wait", until_exists, gate)
    return Path(__file__).with_name("prompt.txt").read_text()
"""

    def deploy_prompt(text: str) -> None:
        site.write(SOURCE + reader)
        (site.current / "prompt.txt").write_text(text)
        site.run_deploy()
        (site.current / "prompt.txt").unlink()

    gate = site.new_gate()
    deploy_prompt("first")
    task = site.client.tasks.submit("read_prompt", {"gate": str(gate)})
    with closing(task.stream(WAIT_S)) as output:
        next(output)
    deploy_prompt("second")
    deploy_prompt("third")
    gate.touch()
    assert task.result(WAIT_S) == "first"
    assert site.call("read_prompt", gate=str(gate)) == "third"


@pytest.mark.full
def test_a_python_cron_job_uses_the_release(site: Site) -> None:
    """It has the deployed code and variables, although the disk has others."""
    job = "\ndef report():\n    raise SystemExit(f'{WORD} {os.environ.get(\"GREETING\")}')"
    site.deploy(TWO + job, "--env", "GREETING", GREETING="deployed")
    site.write(SOURCE + job)
    cron = site.client.cron
    cron.apply([records.CronJobSpec(id="report", schedule=YEARLY, python="shop:report")])
    wait_until(lambda: cron.trigger("report"), "the job has an owner")
    output = wait_until(lambda: cron.history(job_id="report").launches[0].output, "the job has run")
    cron.delete("report")
    assert output.strip() == b"two deployed"


@pytest.mark.full
def test_the_reload_of_the_systemd_unit_keeps_the_release_and_hides_its_key_from_the_app(
    site: Site, tmp_path: Path
) -> None:
    """The script runs with this cluster's paths. It applies worker.env, with a stale checkout or with none."""
    if os.geteuid() or subprocess.call(["runuser", "-u", "nobody", "--", sys.executable, "-Ic", "import worker_agent"]):
        pytest.skip("needs root, and an installation that other accounts can read")
    script = (ROOT / "coordinator/apps/serve/reload.sh").read_text()
    script = script.replace("/opt/fleet-coordinator/current/bin/clusterctl", str(program("clusterctl")))
    script = script.replace("/var/lib/fleet-master/certificates", str(site.cluster.certificates))
    script = script.replace("fleet-worker", "nobody")
    variables = os.environ | {"CLUSTER_CONFIG": str(site.cluster.config_path), "WORKER_AGENT_ID": "w1", "IN_UNIT": "1"}
    probe = """
if "IN_UNIT" in os.environ:
    import psutil
    command = psutil.Process().parent().cmdline()
    assert not os.access(command[command.index("--certificate-directory") + 1], os.X_OK)
    assert 0 not in (*os.getresuid(), *os.getresgid(), *os.getgroups())
"""

    def reload_in(directory: Path) -> None:
        said = subprocess.check_output(["sh", "-c", script], cwd=directory, env=variables, text=True, umask=0o077)
        assert "1 would continue" in said

    task = site.client.tasks.submit("order")
    wait_until(lambda: "approval" in task.get().waiting_reason, "the task waits")
    try:
        site.write(TWO + probe)
        (site.current / "pricing.py").write_text("PRICE = 1")  # Only root can read the test's libraries.
        site.run_deploy()
        site.write(variables="GREETING=edited")
        reload_in(site.current)
        reload_in(tmp_path)
    finally:
        task.cancel()
    assert site.call("describe") == ["two", 1, "edited"]


@pytest.mark.full
def test_a_trial_that_hangs_changes_nothing(site: Site) -> None:
    """The command gives up, and the trial's process ends."""
    site.write(TWO + HANGING_HOOK.format(gate="never"))
    status, said = site.try_deploy("--wait", "1")
    assert (status, "raise --wait" in said) == (1, True), said
    assert site.call("describe") == ["one", 1, "hello"]
    site.wait_for_old_processes_to_end()


@pytest.mark.full
def test_a_second_reload_waits_and_an_abandoned_one_changes_nothing(site: Site) -> None:
    """These are reloads from the disk, as `clusterctl dev` makes them."""
    site.run("releases", "remove")
    site.write(TWO + HANGING_HOOK.format(gate=str(site.new_gate())))
    with closing(site.client.deployments.reload("w1")) as first:
        assert [next(first).stage, next(first).stage] == ["importing", "starting"]
        second = site.client.deployments.reload("w1")
        assert next(second).stage == "waiting"
        assert site.call("describe") == ["one", 1, "hello"]
        site.write(SOURCE.replace('"one"', '"three"'))
    assert [progress.stage for progress in second] == ["importing", "starting", "checking", "serving"]
    assert site.call("describe") == ["three", 1, "hello"]
    site.wait_for_old_processes_to_end()


@pytest.mark.full
@with_fleet
def test_a_worker_that_cannot_load_a_release_holds_up_no_other(site: Site) -> None:
    """The command and the status name it. A worker without an app is left out."""

    def versions() -> list[str]:
        return [site.client.deployments.get(worker_id).version for worker_id in ("w1", "w2", "w3")]

    old = versions()[0]
    site.write(SOURCE + "import psutil\nassert all('w2' not in p.cmdline() for p in psutil.Process().parents())")
    status, said = site.try_deploy()
    assert (status, "but w2 cannot load it" in said) == (1, True), said
    assert [version == old for version in versions()] == [False, True, False]
    assert "w2 cannot load release" in str(site.client.status().problems)
    assert "to 3 of 3 instance(s)" in site.deploy(TWO)
    assert len({old, *versions()}) == 2
    for worker_id, reason in ("w4", "w4 runs no app"), ("w9", "there is no worker 'w9'"):
        with pytest.raises(Refused, match=reason):
            list(site.client.deployments.reload(worker_id))


@pytest.mark.full
@with_fleet
def test_a_resident_keeps_the_old_code_while_that_can_serve_it(site: Site) -> None:
    """It moves when the grace period ends, or for a turn of a task that the old code lacks."""
    assert site.call("visit", "ann") == site.call("visit", "bob") == "one"
    site.deploy(TWO + "app.task(visit, name='revisit')")
    assert (site.call("visit", "ann"), site.call("visit", "cy")) == ("one", "two")
    assert site.call("revisit", "bob") == "two"
    site.deploy(TWO, "--remove-tasks", "--grace", "0")
    deployments = site.client.deployments
    wait_until(lambda: not any(deployments.get(each).outdated_attempts for each in WORKERS), "the residents have left")
    assert site.call("visit", "ann") == "two"
    site.wait_for_old_processes_to_end()


@pytest.mark.full
def test_a_handler_cannot_change_the_new_release(site: Site) -> None:
    gaps = site.client.nodes.list().nodes[0].metrics.confinement_gaps
    if any("mount namespaces" in gap or "Landlock" in gap for gap in gaps):
        pytest.skip("needs mount namespaces")
    site.deploy(SOURCE + "\n@app.task\ndef may_write():\n    return os.access(__file__, os.W_OK)")
    assert site.call("may_write") is False


@pytest.mark.full
@pytest.mark.parametrize(
    "addition",
    ["import missing", "app.on_startup(lambda: 1 / 0)", HANGING_HOOK.format(gate="never")],
    ids=["import", "failing hook", "hanging hook"],
)
def test_a_deployment_repairs_a_worker_that_has_started_with_a_broken_app(site: Site, addition: str) -> None:
    """The broken version has other parameters, which must never reach the catalog."""
    site.run("releases", "remove", "--force", "--remove-tasks")
    site.cluster.stop(["w1"])
    site.write(SOURCE.replace("crash", "burn") + addition)
    site.start_daemons()
    site.cluster.wait_ready()
    task = site.client.tasks.submit("describe", {"crash": False})
    site.deploy(TWO + WEBHOOK, "--force")
    assert task.result(WAIT_S) == ["two", 1, "hello"]
    assert httpx.post(f"http://{gateway_address(site.cluster, 'w1')}/hook", timeout=WAIT_S).text == "two"
    site.wait_for_old_processes_to_end(current_count=2)


@pytest.mark.full
def test_deployments_are_audited(site: Site) -> None:
    """The worker records the trial, and the master the deployment."""
    site.deploy(SOURCE, "--grace", "7")
    logs = site.client.access.audit(kind="changes")
    for daemon, action in ("worker/w1", "AppService/TryRelease"), ("master/m1", "ReleaseService/Deploy"):
        log = logs[daemon]
        assert not isinstance(log, CoordinatorError)
        last = [each for each in log.records if each.action == action][-1]
        assert (last.outcome, "app=shop:app" in last.details, "grace_s=7.0" in last.details) == ("ok", True, True)


@pytest.mark.campaign
@pytest.mark.timeout(900)
def test_a_hundred_deployments_leave_nothing_behind(site: Site) -> None:
    def deploy(times: int) -> tuple[int, int]:
        for _ in range(times):
            site.deploy(f"{SOURCE}# {unique_name('edit')}")
            site.call("describe")
        site.wait_for_old_processes_to_end()
        return site.worker.num_fds(), site.worker.memory_info().rss

    files_before, bytes_before = deploy(10)
    files_after, bytes_after = deploy(90)
    assert files_after <= files_before + 10
    assert bytes_after <= bytes_before + (16 << 20)
    unpacked = [path for path in list_files(site.cluster.directory) if path.name == "shop.py"]
    assert len(unpacked) <= 3

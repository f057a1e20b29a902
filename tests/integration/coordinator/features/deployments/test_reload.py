"""`clusterctl reload` on one machine, whose worker runs in a link to the current release."""

from __future__ import annotations

import itertools
import json
import os
import signal
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import httpx
import psutil
import pytest

from coordinator.client import ClusterClient, TaskHandle
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import CoordinatorError, InvalidArguments
from tests.support import apps
from tests.support.access import clusterctl
from tests.support.app_cluster import wait_for_instances
from tests.support.cluster import Cluster, unique_name
from tests.support.forking import run_clusterctl
from tests.support.gateway import gateway_address
from tests.support.waiting import WAIT_S, wait_until
from worker_agent.testing import StandInModel

SOURCE = Path(apps.__file__).with_name("reloaded.py").read_text()
TWO = SOURCE.replace('"one"', '"two"')
HANGING_HOOK = "\n@app.on_startup\nasync def hang():\n    await until_exists({gate!r})\n"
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
        self.env_file = directory / "app.env"
        self.outage_file = directory / "outage"
        self.is_original = True
        self._release_numbers = itertools.count()
        self.libraries.mkdir()

    def write(self, source: str = SOURCE, *, price: int = 1, variables: str = "GREETING=hello") -> None:
        """Put a release into a new directory, and point the link at it."""
        self.is_original = False
        release = self.directory / "releases" / str(next(self._release_numbers))
        release.mkdir(parents=True)
        (release / "shop.py").write_text(source)
        (self.directory / "next").symlink_to(release)
        (self.directory / "next").replace(self.current)
        (self.libraries / "pricing.py").write_text(f"PRICE = {price}")
        self.env_file.write_text(f"OUTAGE_FILE={self.outage_file}\n{variables}\n")

    def start_daemons(self) -> None:
        with pytest.MonkeyPatch.context() as patch:
            patch.chdir(self.current)
            patch.setenv("PWD", str(self.current))
            patch.setenv("PYTHONPATH", str(self.libraries), prepend=os.pathsep)
            self.cluster.start()

    def reload(self, *arguments: str) -> tuple[int, str]:
        done = run_clusterctl("--config", self.cluster.config_path, "reload", *arguments, merges_output=True)
        return done.returncode, done.stdout

    def deploy(self, source: str, *arguments: str) -> str:
        self.write(source)
        status, said = self.reload(*arguments)
        assert status == 0, said
        return said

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

    def wait_for_old_processes_to_end(self) -> None:
        def count_handlers() -> int:
            try:
                return sum("worker_agent.handler.main" in child.cmdline() for child in self.worker.children())
            except psutil.Error:
                return 0

        wait_until(lambda: count_handlers() == 2, "only the processes for tasks and for webhooks remain")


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
    site.is_original = True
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
    if not started.is_original:
        started.deploy(SOURCE, "--grace", "0")
        started.is_original = True
    return started


def test_no_request_fails_and_no_stream_breaks_during_reloads(site: Site) -> None:
    """Streamed turns and webhooks go on through a graceful reload, a failed one, and one without a grace period."""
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
            said = site.deploy(TWO)
            wait_for_answers("two")
            site.write("import missing")
            assert site.reload()[0] == 1
            site.deploy(SOURCE.replace('"one"', '"three"'), "--grace", "0")
            wait_for_answers("three")
        finally:
            is_done.set()
        for caller in callers:
            caller.result()
    assert "w1: serving version " in said


@pytest.mark.full
def test_a_reload_brings_libraries_and_variables_and_nothing_else_does(site: Site) -> None:
    """Neither SIGHUP nor the process that replaces a crashed one reads the app's files or variables."""
    site.write(TWO, variables="GREETING=changed")
    site.worker.send_signal(signal.SIGHUP)
    assert site.call("describe", crash=True) == site.call("describe") == ["one", 1, "hello"]
    site.write(price=20, variables="")
    status, said = site.reload("w1")
    assert (status, "its Python files have not changed" in said) == (0, True), said
    assert site.call("describe") == ["one", 20, None]
    app = site.client.deployments.get("w1")
    assert (app.app, app.directory, app.env_file) == ("shop:app", str(site.current), str(site.env_file))


@pytest.mark.full
def test_a_reload_changes_the_model_and_names_the_variables_that_need_a_restart(site: Site) -> None:
    """The model comes from the file or from a variable, and a failed reload changes nothing."""
    config_path = site.cluster.config_path
    original = config_path.read_text()

    def reload_with(*variables: str) -> tuple[int, str]:
        site.write(variables="\n".join([*provider, *variables]))
        return site.reload()

    with StandInModel(default=lambda request: request.model) as model:
        provider = [f"{name}={value}" for name, value in model.environment.items()]
        try:
            config_path.write_text(f'{original}\n[llm]\nmodel = "from-the-file"\n')
            status, said = reload_with(
                "CLUSTER__LLM__MODEL=anthropic:claude-sonnet-4-5", "CLUSTER__LOGGING__LEVEL=error"
            )
            assert status == 0, said
            assert "warning: w1 needs a restart to apply the change of CLUSTER__LOGGING__LEVEL\n" in said
            assert site.call("ask") == "claude-sonnet-4-5"

            for variable, reason in ("CLUSTER__LLM__MODLE=x", "MODLE"), ("CLUSTER__LLM__API_KEY_FILE=key", "restart"):
                status, said = reload_with(variable)
                assert (status, reason in said) == (1, True), said
            assert site.call("ask") == "claude-sonnet-4-5"

            status, said = reload_with()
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
        ("", "password", "app.env"),
        ("import worker_agent.handler.pinning as p\np.__version__ = '99'", "", "but 99 is installed; restart it"),
    ],
)
def test_after_a_failure_the_old_version_goes_on(site: Site, addition: str, variables: str, reason: str) -> None:
    """The command says why, without secrets. The catalog keeps the old parameters, and no process remains."""
    version = site.client.deployments.get("w1").version
    site.write(TWO.replace("crash", "burn") + addition, variables=variables)
    status, said = site.reload()
    assert (status, reason in said, f"still serving version {version}" in said) == (1, True, True), said
    assert "password" not in said
    assert site.call("describe", crash=False) == ["one", 1, "hello"]
    site.wait_for_old_processes_to_end()
    site.write()
    site.is_original = True


@pytest.mark.full
def test_an_outage_that_fails_both_versions_does_not_prevent_a_reload(site: Site) -> None:
    site.outage_file.touch()
    assert "these health checks still fail: provider" in site.deploy(TWO)


@pytest.mark.full
def test_running_attempts_finish_on_the_old_code_until_a_grace_period_ends(site: Site) -> None:
    """That holds for an isolated attempt too, and through further reloads. A shorter period applies to all."""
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
    """Also if the version has stayed the same."""
    task = site.client.tasks.submit("order")
    wait_until(lambda: "approval" in task.get().waiting_reason, "the task waits")
    if changed == "code":
        site.write(SOURCE.replace('"reserve"', '"charge"'))
    else:
        site.write(variables="FIRST_STEP=charge")
    list(site.client.deployments.reload("w1", grace_s=0))
    site.wait_for_old_processes_to_end()
    task.signal("approval")
    wait_until(lambda: "paused" in task.get().waiting_reason, "the task is paused")
    site.write()
    list(site.client.deployments.reload("w1"))
    assert task.result(WAIT_S) == "one"


@pytest.mark.full
@pytest.mark.parametrize("changed", ["code", "variable"])
def test_a_reload_that_would_pause_a_task_is_refused_unless_it_is_forced(site: Site, changed: str) -> None:
    """The rehearsal finds the worker's release, libraries and variables by itself. A paused task refuses nothing."""
    task = site.client.tasks.submit("order")
    wait_until(lambda: "approval" in task.get().waiting_reason, "the task waits")
    if changed == "code":
        site.write(TWO.replace('"reserve"', '"charge"'))
    else:
        site.write(TWO, variables="FIRST_STEP=charge")
    status, said = site.reload()
    assert (status, f"would pause: 1 of task order, such as {task.id}" in said) == (1, True), said
    assert site.call("describe")[0] == "one"  # type: ignore[index]

    assert site.reload("--force", "--grace", "0")[0] == 0
    site.wait_for_old_processes_to_end()
    task.signal("approval")
    wait_until(lambda: task.get().is_paused, "the task is paused")
    assert f"(difference {task.get().difference.id})" in said
    status, said = site.reload()
    assert (status, "1 would stay paused" in said) == (0, True), said
    assert "1 would continue (1 of them paused now)" in site.deploy(SOURCE)
    assert task.result(WAIT_S) == "one"


@pytest.mark.full
def test_a_reload_rehearses_with_the_startup_hooks(site: Site) -> None:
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
    status, said = site.reload()
    assert (status, "would pause: 1 of task order" in said) == (1, True), said
    assert "1 would continue" in site.deploy(source)
    task.cancel()


@pytest.mark.full
def test_a_reload_that_removes_the_handler_of_an_unfinished_task_is_refused(site: Site) -> None:
    """Also if the task has not started."""
    waiting = site.client.tasks.submit("order")
    delayed = site.client.tasks.submit("talk", delay_s=9_999)
    wait_until(lambda: "approval" in waiting.get().waiting_reason, "the task waits")
    renamed = SOURCE.replace("def order(", "def purchase(").replace("def talk(", "def speak(")
    site.write(renamed)
    status, said = site.reload()
    assert (status, "2 would lose their handler" in said) == (1, True), said
    waiting.cancel()
    delayed.cancel()
    site.deploy(renamed)


@pytest.mark.full
@pytest.mark.parametrize(
    ("source", "reason"),
    [
        (TWO + "import missing", "No module named 'missing'"),
        (TWO.replace("    await ctx.step(FIRST", "    os._exit(3)\n    await ctx.step(FIRST"), "exited with status 3"),
    ],
    ids=["import", "crash"],
)
def test_a_reload_stops_if_its_rehearsal_fails(site: Site, source: str, reason: str) -> None:
    task = site.client.tasks.submit("order")
    wait_until(lambda: "approval" in task.get().waiting_reason, "the task waits")
    site.write(source)
    status, said = site.reload()
    assert (status, said.count(reason), "reload --force" in said) == (1, 1, True), said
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
    status, said = site.reload()
    assert (status, "rehearsal.md#after-a-forced-change" in said) == (1, True), said

    force(patched)
    assert older.result(WAIT_S) == "one"
    wake_into_pause(newer)
    latest = start_order()
    site.deploy(forced, "--grace", "0")
    latest.signal("approval")
    assert newer.result(WAIT_S) == latest.result(WAIT_S) == "one"


@pytest.mark.full
def test_a_rehearsal_by_itself_reads_an_environment_file(site: Site) -> None:
    """The app imports only with the file's PYTHONPATH, and the file's other variable changes a step."""
    task = site.client.tasks.submit("order")
    wait_until(lambda: "approval" in task.get().waiting_reason, "the task waits")
    site.write(variables=f"PYTHONPATH={site.libraries}\nFIRST_STEP=charge")
    command = ["rehearse", "shop:app", "--env-file", str(site.env_file)]
    done = run_clusterctl("--config", site.cluster.config_path, *command, directory=site.current, merges_output=True)
    task.cancel()
    assert f"would pause: 1 of task order, such as {task.id}" in done.stdout


@pytest.mark.full
def test_a_reload_runs_nothing_for_a_worker_that_is_not_local(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    """That all of its paths exist here does not make it local."""
    task = site.client.tasks.submit("order")
    wait_until(lambda: "approval" in task.get().waiting_reason, "the task waits")
    imported = site.new_gate()
    site.write(SOURCE + f"\nopen({str(imported)!r}, 'w').close()")
    monkeypatch.setattr(psutil, "process_iter", list)  # What another machine would see of it.
    said = clusterctl(site.cluster, "reload", 1)
    assert not imported.exists()
    assert ("clusterctl rehearse shop:app" in said, "reload --force" in said) == (True, True), said
    task.cancel()


@pytest.mark.full
def test_a_second_reload_waits_and_an_abandoned_one_changes_nothing(site: Site) -> None:
    site.write(TWO + HANGING_HOOK.format(gate=str(site.new_gate())))
    with closing(site.client.deployments.reload("w1")) as first:
        assert [next(first).stage, next(first).stage] == ["importing", "starting"]
        status, said = site.reload("--wait", "1")
        assert (status != 0, "waiting for another reload" in said, "raise --wait" in said) == (True,) * 3, said
        second = site.client.deployments.reload("w1")
        assert next(second).stage == "waiting"
        assert site.call("describe") == ["one", 1, "hello"]
        site.write(SOURCE.replace('"one"', '"three"'))
    assert [progress.stage for progress in second] == ["importing", "starting", "checking", "serving"]
    assert site.call("describe") == ["three", 1, "hello"]
    site.wait_for_old_processes_to_end()


@pytest.mark.full
@with_fleet
def test_workers_reload_in_turn_until_one_fails(site: Site) -> None:
    """One without an app is left out, unless it is named."""

    def versions() -> list[str]:
        return [site.client.deployments.get(worker_id).version for worker_id in ("w1", "w2", "w3")]

    old = versions()[0]
    site.write(SOURCE + "import psutil\nassert 'w2' not in psutil.Process().parent().cmdline()")
    status, said = site.reload()
    assert (status, "stopped at w2; reloaded: w1; not tried: w3" in said) == (1, True), said
    assert [version == old for version in versions()] == [False, True, True]
    assert "reloaded all 3 workers" in site.deploy(TWO)
    assert len({old, *versions()}) == 2
    assert "w4 runs no app" in site.reload("w1", "w4")[1]
    assert "there is no worker 'w9'" in site.reload("w9")[1]


@pytest.mark.full
@with_fleet
def test_a_resident_keeps_the_old_code_while_that_can_serve_it(site: Site) -> None:
    """It moves when the grace period ends, or for a turn of a task that the old code lacks."""
    assert site.call("visit", "ann") == site.call("visit", "bob") == "one"
    site.deploy(TWO + "app.task(visit, name='revisit')")
    assert (site.call("visit", "ann"), site.call("visit", "cy")) == ("one", "two")
    assert site.call("revisit", "bob") == "two"
    site.deploy(TWO, "--grace", "0")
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
def test_a_reload_repairs_a_worker_that_has_started_with_a_broken_app(site: Site, addition: str) -> None:
    """The broken version has other parameters, which must never reach the catalog."""
    site.cluster.stop(["w1"])
    site.write(SOURCE.replace("crash", "burn") + addition)
    site.start_daemons()
    site.cluster.wait_ready()
    task = site.client.tasks.submit("describe", {"crash": False})
    site.deploy(TWO, "--force")
    assert task.result(WAIT_S) == ["two", 1, "hello"]
    assert httpx.post(f"http://{gateway_address(site.cluster, 'w1')}/hook", timeout=WAIT_S).text == "two"
    site.wait_for_old_processes_to_end()


@pytest.mark.full
def test_reloads_are_audited(site: Site) -> None:
    site.deploy(SOURCE, "--grace", "7")
    log = site.client.access.audit(kind="changes")["worker/w1"]
    assert not isinstance(log, CoordinatorError)
    last = log.records[-1]
    assert (last.action, last.outcome, last.details) == ("AppService/ReloadApp", "ok", "grace_s=7.0")


@pytest.mark.campaign
@pytest.mark.timeout(900)
def test_a_hundred_reloads_leave_nothing_behind(site: Site) -> None:
    def reload(times: int) -> tuple[int, int]:
        for _ in range(times):
            list(site.client.deployments.reload("w1"))
            site.call("describe")
        site.wait_for_old_processes_to_end()
        return site.worker.num_fds(), site.worker.memory_info().rss

    files_before, bytes_before = reload(10)
    files_after, bytes_after = reload(90)
    assert files_after <= files_before + 10
    assert bytes_after <= bytes_before + (16 << 20)

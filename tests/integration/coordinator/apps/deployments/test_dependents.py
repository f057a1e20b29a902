"""The schedules and cron jobs that a deployment would break."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import closing

import pytest

from coordinator.api import records
from coordinator.api.v1.catalog_pb2 import Catalog
from coordinator.apps.deployments.rehearsal.dependents import find_dependents
from coordinator.apps.schedules.counts import PAGE_SCHEDULES
from coordinator.common.console.session import Session
from coordinator.common.model.errors import CoordinatorError
from coordinator.fleet.tasks.model import catalog_of
from coordinator.local.local_cluster import LocalCluster
from tests.support.access import clusterctl
from tests.support.app_cluster import app_cluster, start_all
from tests.support.waiting import wait_until
from worker_agent import App

pytestmark = pytest.mark.full

YEARLY = "0 0 1 1 *"
APP = f"""
from worker_agent import App

app = App()

@app.task
async def brief() -> None: ...

@app.task(loop="{YEARLY}")
async def beat() -> None: ...

@app.task(loop="{YEARLY}")
async def idle() -> None: ...

@app.task
async def remind(text: str = "") -> None: ...

app.pipeline("digest", brief)
app.pipeline("reminders", remind)
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    directory = tmp_path_factory.mktemp("dependents")
    (directory / "news.py").write_text(APP)
    with app_cluster(directory, "news:app", workers=1, stop_grace_s=0.1) as running:
        yield running


def definitions() -> Catalog:
    module: dict[str, App] = {}
    exec(APP, module)
    return catalog_of([each.definition for each in module["app"].handlers.values()], module["app"].pipelines.values())


def deploy(cluster: LocalCluster, planned: Catalog, *, app: str = "news:app", timeout_s: float = 30) -> list[str]:
    with closing(Session(config_path=cluster.config_path, timeout_s=timeout_s)) as session:
        return find_dependents(session, app=app, definitions=planned)


def remove(cluster: LocalCluster, *names: str, app: str = "news:app", timeout_s: float = 30) -> list[str]:
    planned = definitions()
    for name in names:
        del (planned.tasks if name in planned.tasks else planned.pipelines)[name]
    return deploy(cluster, planned, app=app, timeout_s=timeout_s)


def test_schedules_are_counted_across_shards_and_pages(cluster: LocalCluster) -> None:
    """At least one shard has a second page, and the example's command works."""
    count = cluster.config.placement.shards * PAGE_SCHEDULES + 1
    schedules = cluster.client().schedules
    for number in range(count):
        schedules.create(f"morning{number % 5}", "brief", user=f"user{number // 5}", cron=YEARLY)
    (line,) = remove(cluster, "brief")
    assert line.startswith(f"task brief would be removed, but is named by {count} schedules")
    clusterctl(cluster, line.split("`")[1].removeprefix("clusterctl "))
    assert f"{count - 1} schedules" in remove(cluster, "brief")[0]
    assert not remove(cluster, "brief", app="other:app")


def test_enabled_loops_and_an_operators_jobs_count(cluster: LocalCluster) -> None:
    """The job that the leader keeps for a loop does not."""
    client = cluster.client()
    wait_until(lambda: "idle" in client.tasks.catalog().loops, "the leader has created its jobs")
    client.schedules.enable_loop("beat", user="ann b")
    client.cron.apply([records.CronJobSpec(id="yearly", schedule=YEARLY, task="digest")])
    beat, digest = remove(cluster, "beat", "idle", "digest")
    assert beat.endswith("by 1 enabled loop (`clusterctl schedules delete beat --user 'ann b'` deletes it)")
    assert digest.startswith("pipeline digest would be removed, but is named by cron job yearly")


def test_a_changed_task_counts_only_what_it_would_refuse(cluster: LocalCluster) -> None:
    """Its parameter becomes required, or it gains a guard. An added parameter with a default breaks nothing."""
    client = cluster.client()
    client.schedules.create("plain", "remind", user="cy", cron=YEARLY)
    client.schedules.create("staged", "reminders", user="cy", cron=YEARLY)
    client.schedules.create("worded", "remind", {"text": "tea"}, user="cy", cron=YEARLY)
    plain = records.CronJobSpec(id="plain", schedule=YEARLY, task="remind")
    worded = records.CronJobSpec(id="worded", schedule=YEARLY, task="remind", task_arguments='{"text": "tea"}')
    client.cron.apply([plain, worded])

    planned = definitions()
    remind = planned.tasks["remind"]
    schema = json.loads(remind.arguments_schema)
    schema["properties"]["loud"] = {"type": "boolean", "default": False}
    remind.arguments_schema = json.dumps(schema)
    assert not deploy(cluster, planned)

    remind.arguments_schema = json.dumps(schema | {"required": ["text"]})
    task, pipeline = deploy(cluster, planned)
    assert task.startswith(
        "task remind would no longer accept the runs of 1 schedule (`clusterctl schedules delete plain --user cy` "
        "deletes it) and cron job plain (`clusterctl cron delete plain` deletes it); keep its parameters"
    )
    assert pipeline.startswith("pipeline reminders would no longer accept the runs of 1 schedule")

    planned = definitions()
    planned.tasks["remind"].traits.is_guarded = True
    assert "the runs of 2 schedules" in deploy(cluster, planned)[0]


def test_a_cron_job_whose_task_is_refused_shows_in_the_status(cluster: LocalCluster) -> None:
    client = cluster.client()
    client.cron.apply([records.CronJobSpec(id="wrong", schedule=YEARLY, task="remind", task_arguments='{"text": 1}')])
    wait_until(lambda: client.cron.list(job_id="wrong").jobs[0].job.owner, "it has an owner")
    client.cron.trigger("wrong")
    wait_until(lambda: "did not succeed: wrong;" in str(client.status().problems), "the status names the job")


def test_the_shards_must_answer_only_if_a_name_is_removed(cluster: LocalCluster) -> None:
    """A silent shard is never taken for one without schedules."""
    cluster.kill(cluster.worker_ids[0])
    try:
        assert not remove(cluster)
        with pytest.raises(CoordinatorError, match="cannot check what still names idle"):
            remove(cluster, "idle", timeout_s=3)
    finally:
        start_all(cluster)

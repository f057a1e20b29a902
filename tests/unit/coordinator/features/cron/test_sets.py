"""Job sets, jobs on every machine, and the default of `retry`, through CronService on the real state machine."""

from __future__ import annotations

import pytest

from coordinator.api.v1 import command_pb2, cron_pb2, types_pb2
from coordinator.common.config.schema import to_table
from coordinator.common.model.cron import CronJobSpec, RetryPolicy
from coordinator.common.model.errors import ConfigError, Refused
from coordinator.core.machine.snapshot import decode_snapshot, encode_snapshot
from coordinator.core.machine.validate import validate
from coordinator.features.cron.cli.job_file import parse_jobs
from coordinator.features.cron.codec import job_spec_from_proto
from coordinator.features.cron.machine.tables import JOBS, MACHINE_JOBS
from coordinator.features.cron.service import CronService
from tests.unit.coordinator.features.cron.test_service import CALL, OneMaster

WEB1, WEB2 = {"hostname": "web1"}, {"hostname": "web2"}


class Desk:
    def __init__(self):
        self.master = OneMaster()
        self.service = CronService(self.master)

    @property
    def job_ids(self):
        validate(self.master.state)
        return sorted(JOBS.of(self.master.state))

    async def apply(self, *jobs, **options):
        return await self.service.ApplyJobs(cron_pb2.ApplyJobsRequest(jobs=jobs, **options), CALL)

    async def submit(self, **operation):
        await self.master.submit(command_pb2.Command(**operation), "", None)

    async def admit(self, name, **fields):
        node = types_pb2.Node(id=name, incarnation="1", weight=1.0, grpc_address=f"{name}:1", **fields)
        await self.submit(register_node=command_pb2.RegisterNode(node=node))
        await self.submit(activate_node=command_pb2.ActivateNode(node_id=name))


def job(job_id, **fields):
    return types_pb2.CronJobSpec(**{"id": job_id, "schedule": "@daily", "command": [job_id], **fields})


async def test_pruning_stays_within_the_set():
    """An empty request deletes its set's last jobs, and no others."""
    desk = Desk()
    await desk.apply(job("old"))
    await desk.apply(job("a"), job("b"), job_set="one")
    await desk.apply(job("c"), job_set="two")
    assert (await desk.apply(job("a"), job_set="one", prune=True)).deleted == ["b"]
    assert (await desk.apply(job_set="default", prune=True)).deleted == ["old"]
    assert (await desk.apply(job_set="two", prune=True)).deleted == ["c"]
    assert desk.job_ids == ["a"]


@pytest.mark.parametrize("job_set", ["", "two"])
async def test_a_job_of_another_set_is_refused(job_set):
    """Nothing of the request is applied, even if the definition is the same."""
    desk = Desk()
    await desk.apply(job("a"), job_set="one")
    with pytest.raises(Refused, match="belongs to the set one"):
        await desk.apply(job("new"), job("a"), job_set=job_set)
    assert desk.job_ids == ["a"]


@pytest.mark.parametrize(
    ("job_set", "other", "is_double"),
    [
        ("", {}, True),
        ("one", {"required_labels": WEB1}, True),
        ("one", {"every_machine": True}, True),
        ("one", {"required_labels": WEB2}, False),
        ("one", {}, False),
        ("", {"environment": {"DB": "users"}}, False),
        ("", {"user": "bob"}, False),
    ],
)
async def test_a_set_may_not_double_another_on_its_host(job_set, other, is_double):
    """The refusal names the other job. The same line on another server, or with other variables, is another job."""
    desk = Desk()
    await desk.apply(job("first", command=["backup"], **other), job_set=job_set)
    imported = job("second", command=["backup"], user="ann", required_labels=WEB1, environment={"PATH": "/bin"})
    if is_double:
        with pytest.raises(Refused, match=rf"first \(set {job_set or 'default'}\)"):
            await desk.apply(imported, job_set="web1-ann")
    else:
        assert (await desk.apply(imported, job_set="web1-ann")).created == ["second"]


@pytest.mark.parametrize(
    ("commands", "refusal"),
    [
        ({"a-orders": "orders", "b": "users"}, "job a would move to the id a-orders, which would end its pause"),
        ({"a": "logs", "a-2": "orders", "b": "users"}, "job a would move to the id a-2, which would end its pause"),
        ({"a": "users"}, "job b would move to the id a, which would pause it"),
        ({"a": "orders", "b-users": "users"}, None),
        ({"a": "edited", "b": "users"}, None),
        ({"a": "orders", "b": "users", "c": "orders"}, None),
        ({"b": "users"}, None),
    ],
)
async def test_a_change_of_id_neither_pauses_nor_resumes_a_command(commands, refusal):
    """Job a is paused. Other renames, an edit, a copy and a deletion are applied."""
    desk = Desk()
    await desk.apply(job("a", command=["orders"]), job("b", command=["users"]), job_set="web1")
    await desk.submit(set_job_paused=command_pb2.SetJobPaused(job_id="a", paused=True))
    jobs = [job(job_id, command=[command]) for job_id, command in commands.items()]
    if refusal:
        with pytest.raises(Refused, match=refusal):
            await desk.apply(*jobs, job_set="web1", prune=True)
        assert desk.job_ids == ["a", "b"]
    else:
        await desk.apply(*jobs, job_set="web1", prune=True)
        assert desk.job_ids == sorted(commands)


async def test_what_the_cluster_lacks_for_a_job_is_named():
    """A root job needs a worker that allows it."""
    response = await Desk().apply(job("backup", user="root", alert_channel="ops"))
    assert "allow_root_jobs" in response.warnings[0]
    assert "[alerts.channels.ops]" in response.warnings[1]


async def test_a_job_on_every_machine_follows_the_machines():
    """Each has one copy, however many workers it runs. An instance has none, and a machine that is down keeps its."""
    desk = Desk()
    await desk.apply(job("rotate", every_machine=True), job("ssd", every_machine=True, required_labels={"disk": "ssd"}))
    await desk.service.SetJobPaused(cron_pb2.SetJobPausedRequest(job_id="rotate", paused=True), CALL)
    await desk.admit("w4", labels={"disk": "ssd"})
    await desk.admit("w4-2", first_worker="w4")
    await desk.admit("instance", is_stateless=True)
    await desk.submit(expire_node=command_pb2.ExpireNode(node_id="w3"))
    assert desk.job_ids == ["rotate@w1", "rotate@w2", "rotate@w3", "rotate@w4", "ssd@w4"]
    assert JOBS.of(desk.master.state)["rotate@w4"].paused
    assert decode_snapshot(encode_snapshot(desk.master.state)).tables == desk.master.state.tables

    assignment = command_pb2.AssignJobs.Assignment
    owners = [assignment(job_id=f"rotate@{name}", owner=name) for name in ("w1", "w2", "w3", "w4")]
    await desk.submit(assign_jobs=command_pb2.AssignJobs(assignments=owners))
    triggered = await desk.service.TriggerJob(cron_pb2.TriggerJobRequest(job_id="rotate"), CALL)
    assert triggered.left_out == {"rotate@w3": "w3 is down"}

    await desk.submit(remove_node=command_pb2.RemoveNode(node_id="w3"))
    assert (await desk.apply(job("rotate", every_machine=True, command=["new"]), prune=True)).deleted == ["ssd"]
    assert desk.job_ids == ["rotate@w1", "rotate@w2", "rotate@w4"]
    assert {each.spec.command for each in JOBS.of(desk.master.state).values()} == {("new",)}

    with pytest.raises(Refused, match="copy of rotate"):
        await desk.service.DeleteJob(cron_pb2.DeleteJobRequest(job_id="rotate@w1"), CALL)
    await desk.apply(job("rotate"))
    assert desk.job_ids == ["rotate"]
    assert not MACHINE_JOBS.of(desk.master.state)


@pytest.mark.parametrize(
    ("work", "expected"),
    [
        ({"command": ["bill"]}, RetryPolicy.NEVER),
        ({"python": "app:bill"}, RetryPolicy.NEVER),
        ({"task": "bill"}, RetryPolicy.ON_LOST),
    ],
)
async def test_only_a_task_is_repeated_by_default(work, expected):
    """Files and requests agree, and a stored command without the field keeps its old meaning."""
    desk = Desk()
    message = types_pb2.CronJobSpec(id="a", schedule="@daily", **work)
    await desk.apply(message)
    (from_file,) = parse_jobs([{"id": "a", "schedule": "@daily", **work}], "jobs.yaml").jobs
    assert from_file.retry is JOBS.of(desk.master.state)["a"].spec.retry is expected
    assert job_spec_from_proto(message).retry is RetryPolicy.ON_LOST


@pytest.mark.parametrize("retry", RetryPolicy)
@pytest.mark.parametrize("work", [{"command": ("bill",)}, {"task": "bill"}])
def test_a_written_job_reads_back_with_its_policy(work, retry):
    """Only the default of its kind is left out."""
    spec = CronJobSpec("a", "@daily", retry=retry, **work)
    assert parse_jobs([to_table(spec)], "jobs.yaml").jobs == [spec]


def test_a_file_names_its_set():
    """An export names it in each job, and its copies are left out."""
    spec = {"id": "a", "schedule": "@daily", "command": ["true"]}
    loaded = parse_jobs({"set": "one", "prune": True, "jobs": [spec]}, "jobs.yaml")
    assert (loaded.job_set, loaded.prunes) == ("one", True)
    copy = {"job": {"spec": spec | {"id": "a@w1"}, "job_set": "two", "parent": "a"}}
    exported = parse_jobs({"jobs": [{"job": {"spec": spec, "job_set": "two"}}, copy]}, "list.yaml")
    assert (exported.job_set, len(exported.jobs)) == ("two", 1)

    for document, problem in [
        (copy, "only a machine's copy"),
        ({"prune": True, "jobs": []}, "no set"),
        ({"set": "a b", "jobs": []}, "not a valid name"),
        ([{"job": {"spec": spec}}, {"job": {"spec": spec | {"id": "b"}, "job_set": "two"}}], "sets default, two"),
    ]:
        with pytest.raises(ConfigError, match=problem):
            parse_jobs(document, "jobs.yaml")

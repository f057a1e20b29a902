"""Owners and standbys of cron jobs."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

from coordinator.common.config.settings import PlacementSettings
from coordinator.common.model import Node, NodeState
from coordinator.common.model.cron import CronJob, CronJobSpec
from coordinator.core.placement import Planner
from coordinator.features.cron.machine.tables import JOBS
from coordinator.features.cron.placement import place_jobs
from tests.support.fakes.placement import NOW_MS, cluster, named, with_job_decisions, with_jobs, with_node, worker

PLANNER = Planner(PlacementSettings())


def test_jobs_are_spread_with_standbys_elsewhere() -> None:
    """Fifteen jobs over three workers are five each, with two other workers as standbys."""
    state = with_job_decisions(with_jobs(cluster(named(3)), *(f"loop_{n:02}" for n in range(1, 16))), PLANNER)
    assert Counter(job.owner for job in JOBS.of(state).values()) == {"w1": 5, "w2": 5, "w3": 5}
    assert all({job.owner, *job.standbys} == {"w1", "w2", "w3"} for job in JOBS.of(state).values())


def test_standbys_prefer_other_zones() -> None:
    """With enough zones, the owner and its standbys are all in different zones."""
    workers = [worker("w1", "a"), worker("w2", "a"), worker("w3", "b"), worker("w4", "c")]
    state = with_job_decisions(with_jobs(cluster(workers), *(f"job_{n}" for n in range(12))), PLANNER)
    zone = {node.id: node.zone for node in workers}
    for job in JOBS.of(state).values():
        assert len({zone[job.owner], *(zone[name] for name in job.standbys)}) == 3


def test_the_first_good_standby_takes_over() -> None:
    """A suspect owner's job goes to its first eligible standby."""
    spec = CronJobSpec("job", "* * * * *")
    state = with_jobs(cluster(named(4)), CronJob(spec, owner="w1", standbys=("w2", "w3")))
    state = with_node(state, replace(state.nodes["w1"], suspect_since_ms=NOW_MS))
    ((_, owner, standbys),) = place_jobs(PLANNER, state)
    assert owner == "w2"
    assert standbys[0] == "w3"
    state = with_node(state, replace(state.nodes["w2"], state=NodeState.DOWN))
    assert place_jobs(PLANNER, state)[0][1] == "w3"


def test_a_suspect_standby_changes_nothing() -> None:
    """Only a standby that is down, draining or gone is replaced."""
    spec = CronJobSpec("job", "* * * * *")
    state = with_jobs(cluster(named(4)), CronJob(spec, owner="w1", standbys=("w2", "w3")))
    suspect = with_node(state, replace(state.nodes["w2"], suspect_since_ms=NOW_MS))
    assert place_jobs(PLANNER, suspect) == []
    down = with_node(state, replace(state.nodes["w2"], state=NodeState.DOWN))
    assert place_jobs(PLANNER, down) == [("job", "w1", ("w3", "w4"))]


def test_job_keeps_its_owner_if_no_worker_is_eligible() -> None:
    """Without an eligible worker the owner stays, so that it continues when it returns."""
    spec = CronJobSpec("job", "* * * * *")
    state = with_jobs(cluster(named(1)), CronJob(spec, owner="w1"))
    assert place_jobs(PLANNER, with_node(state, replace(state.nodes["w1"], suspect_since_ms=NOW_MS))) == []


def test_new_worker_takes_only_jobs_above_the_load_bound() -> None:
    """When a fourth worker joins three with five jobs each, each gives up one and nothing else moves."""
    jobs = with_jobs(cluster(named(3)), *(f"loop_{n:02}" for n in range(1, 16)))
    before = with_job_decisions(jobs, PLANNER)
    after = with_job_decisions(with_node(before, worker("w4")), PLANNER)
    moved = [job_id for job_id in JOBS.of(before) if JOBS.of(before)[job_id].owner != JOBS.of(after)[job_id].owner]
    assert Counter(JOBS.of(after)[job_id].owner for job_id in moved) == {"w4": 3}


# Labels

NVME = (("disk", "nvme"),)


def labelled(name: str, zone: str = "", **fields: object) -> Node:
    """Return a worker with the nvme label."""
    return replace(worker(name, zone), labels=(("disk", "nvme"), ("site", "x")), **fields)  # type: ignore[arg-type]


def needs_nvme(name: str, **fields: object) -> CronJob:
    """Return a job that requires the nvme label."""
    return CronJob(CronJobSpec(name, "* * * * *", required_labels=NVME), **fields)  # type: ignore[arg-type]


def test_job_is_placed_only_on_workers_with_its_labels() -> None:
    """The owner and standbys have all required labels, even if that means fewer standbys."""
    state = with_jobs(cluster([*named(4), labelled("x1"), labelled("x2")]), *(needs_nvme(f"job_{n}") for n in range(9)))
    state = with_job_decisions(state, PLANNER)
    for job in JOBS.of(state).values():
        assert {job.owner, *job.standbys} == {"x1", "x2"}
    assert place_jobs(PLANNER, state) == []


def test_job_without_a_matching_worker_has_no_owner() -> None:
    """A job has no owner until a worker with its labels joins."""
    state = with_jobs(cluster(named(3)), needs_nvme("job", owner="w1", standbys=("w2", "w3")), "other")
    state = with_job_decisions(state, PLANNER)
    assert (JOBS.of(state)["job"].owner, JOBS.of(state)["job"].standbys) == ("", ())
    assert JOBS.of(state)["other"].owner
    assert place_jobs(PLANNER, state) == []
    state = with_job_decisions(with_node(state, labelled("x1")), PLANNER)
    assert (JOBS.of(state)["job"].owner, JOBS.of(state)["job"].standbys) == ("x1", ())


def test_a_job_stays_with_the_only_worker_that_has_its_labels() -> None:
    """While the only worker with the labels is down it keeps the job; once it has left for good there is no owner."""
    down = labelled("x1", state=NodeState.DOWN)
    state = with_jobs(cluster([*named(3), down]), needs_nvme("job", owner="x1"))
    assert place_jobs(PLANNER, state) == []
    assert place_jobs(PLANNER, with_node(state, replace(down, state=NodeState.LEFT))) == [("job", "", ())]


def test_removing_a_label_moves_the_job() -> None:
    """A worker that loses the label loses the job to its first standby that still has it."""
    workers = [labelled("x1"), labelled("x2"), labelled("x3")]
    state = with_jobs(cluster(workers), needs_nvme("job", owner="x1", standbys=("x3", "x2")))
    assert place_jobs(PLANNER, with_node(state, worker("x1"))) == [("job", "x3", ("x2",))]


def test_labelled_jobs_stay_in_place_above_the_load_bound() -> None:
    """Labelled jobs stay on their two eligible workers, even above the load bound."""
    jobs: list[CronJob | str] = [*(needs_nvme(f"job_{n:02}") for n in range(12)), *(f"any_{n:02}" for n in range(12))]
    state = with_job_decisions(with_jobs(cluster([*named(4), labelled("x1"), labelled("x2")]), *jobs), PLANNER)
    for _ in range(3):
        assert place_jobs(PLANNER, state) == []
        state = with_job_decisions(state, PLANNER)
    owners = Counter(job.owner for job_id, job in JOBS.of(state).items() if job_id.startswith("job"))
    assert set(owners) == {"x1", "x2"}
    assert max(owners.values()) <= 8

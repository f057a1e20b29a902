"""Lost and rolled-back worker disks on real processes, handled through clusterctl as an operator would."""

from __future__ import annotations

import math
import re
import shutil
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import pytest

from coordinator.api import records
from coordinator.cli import main as cli_main
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import CoordinatorError
from coordinator.local.local_cluster import LocalCluster
from tests.support.cluster import Cluster
from tests.support.faults.freezing import freeze
from tests.support.problems import own_problems
from tests.support.waiting import WAIT_S, wait_until


class Scenario:
    """A cluster with one shard, whose first primary is `a` and whose first secondary is `b`."""

    def __init__(self, cluster: LocalCluster, capsys: pytest.CaptureFixture[str]) -> None:
        self.cluster, self._capsys = cluster, capsys
        cluster.start()
        cluster.wait_ready()
        self.client = cluster.client(timeout_s=WAIT_S)
        self.put(b"first")
        self.a = self.shard().primary
        [self.b] = set(self.shard().in_sync) - {self.a}

    def shard(self) -> records.Shard:
        return self.client.shards.list().shards[0]

    def put(self, value: bytes) -> None:
        self.client.state.put("ann", "key", value)

    def get(self) -> bytes | None:
        entry = self.client.state.get("ann", "key")
        return entry.value if entry else None

    def disk(self, worker: str) -> Path:
        return self.cluster.directory / "data" / worker

    def wipe(self, worker: str) -> None:
        self.cluster.kill(worker)
        shutil.rmtree(self.disk(worker))

    def kill_secondary(self) -> None:
        self.cluster.kill(self.b)
        wait_until(lambda: self.b not in self.shard().in_sync, "the secondary leaves the in-sync set")

    def restart_primary_from_old_image(self) -> None:
        """Kill both replicas, and start the primary from an image that lacks the value "newer"."""
        image = self.cluster.directory / "image"
        shutil.copytree(self.disk(self.a), image, ignore=shutil.ignore_patterns("*.new"))
        for _ in range(5):
            self.put(b"newer")
        self.cluster.kill(self.b)
        self.wipe(self.a)
        image.rename(self.disk(self.a))
        self.cluster.start([self.a])

    def ctl(self, command: str, status: int = 0) -> str:
        """Run clusterctl and return its output on one line."""
        result, output = self._run(command)
        assert result == status, output
        return output

    def recover_from_b(self, options: str = "", status: int = 0) -> str:
        """Run `shards recover` with the copy on `b`, and retry as the error advises while that copy is unlisted.

        A returning primary makes `b` join briefly, and a report that `b` sends while it opens or closes its store omits
        the copy.
        """

        def attempt() -> tuple[int, str] | None:
            result, output = self._run(f"shards recover 1 --from {self.b} {options}")
            return None if "retry in a few seconds" in output else (result, output)

        result, output = wait_until(attempt, "the copy is listed")
        assert result == status, output
        return output

    def _run(self, command: str) -> tuple[int, str]:
        result = cli_main.run(["--config", str(self.cluster.config_path), *command.split()])
        return result, " ".join("".join(self._capsys.readouterr()).split())

    def wait_for_problem(self, text: str) -> str:
        return wait_until(lambda: found if text in (found := "\n".join(self.client.status().problems)) else None, text)

    def expect_deletion_of_old_copy(self, worker: str) -> None:
        """Wait for the decision on the copy that a worker replaced when it rejoined."""
        log = self.cluster.process(worker).log
        wait_until(lambda: re.search("deleted replaced-|set aside a copy", log.read_text()), "the masters decide", 20)
        assert not list(self.disk(worker).glob("shards/set-aside-*"))
        self.wait_until_healthy()

    def wait_until_healthy(self) -> None:
        wait_until(lambda: not own_problems(self.client), "status reports no problem")


Start = Callable[..., Scenario]


@pytest.fixture
def start(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> Iterator[Start]:
    with ExitStack() as stack:

        def start(min_in_sync: int = 1, replica_wait_s: float = 1.0) -> Scenario:
            def change(config: ClusterConfig) -> ClusterConfig:
                return replace(
                    config,
                    placement=replace(config.placement, shards=1, replica_wait_s=replica_wait_s),
                    session=replace(config.session, session_lease_s=4.0),
                    state=replace(config.state, min_in_sync=min_in_sync, delete_delay_s=0.0),
                )

            return Scenario(stack.enter_context(Cluster(tmp_path, masters=1, workers=2, change=change)), capsys)

        yield start


@pytest.mark.full
def test_an_eligible_replica_keeps_its_copy_and_takes_over(start: Start) -> None:
    """With min_in_sync = 2 a removed secondary has every acknowledged write, so the shard returns by itself."""
    scenario = start(min_in_sync=2)
    scenario.kill_secondary()
    scenario.wipe(scenario.a)
    scenario.cluster.start([scenario.b])
    assert scenario.get() == b"first"
    scenario.cluster.start([scenario.a])
    scenario.wait_until_healthy()
    scenario.put(b"second")


@pytest.mark.full
@pytest.mark.parametrize("is_old_image", [False, True], ids=["lossless", "old image"])
def test_only_missing_acknowledged_writes_are_reported_after_a_takeover(start: Start, is_old_image: bool) -> None:
    """The old primary returns with a write that was in flight. That is no loss, unless the secondary rolled back."""
    scenario = start(min_in_sync=2)
    a, b, cluster = scenario.a, scenario.b, scenario.cluster
    shutil.copytree(scenario.disk(b), image := cluster.directory / "image", ignore=shutil.ignore_patterns("*.new"))
    scenario.put(b"acknowledged")
    freeze(cluster.process(b).process_id or 0)
    with pytest.raises(CoordinatorError):
        cluster.client(timeout_s=1.0).state.put("ann", "other", b"in flight")
    scenario.kill_secondary()
    wait_until(lambda: scenario.client.state.get("ann", "other"), "the primary has gone on alone")
    cluster.kill(a)
    if is_old_image:
        shutil.rmtree(scenario.disk(b))
        image.rename(scenario.disk(b))
    cluster.start([b])
    wait_until(lambda: scenario.shard().primary == b, "the secondary takes over")
    assert scenario.get() == (b"first" if is_old_image else b"acknowledged")
    cluster.start([a])
    scenario.put(b"since")
    if is_old_image:
        commands = re.findall(r"`clusterctl shards (\w+)", problem := scenario.wait_for_problem(f"set-aside copy: {a}"))
        assert commands == ["show", "discard", "recover"]
        assert "undoes every write since" in problem
        assert "undoes every write" in scenario.ctl(f"shards recover 1 --from {a} --dry-run")
    else:
        scenario.expect_deletion_of_old_copy(a)


def test_an_operator_recovers_a_shard_from_a_stale_copy(start: Start) -> None:
    """A copy that lacks a write is kept and listed, and serves only after the loss is accepted."""
    scenario = start()
    scenario.kill_secondary()
    scenario.put(b"only on the primary")
    scenario.wipe(scenario.a)
    scenario.cluster.start([scenario.b])
    scenario.wait_for_problem(f"surviving copies: {scenario.b} at sequence 1")
    assert "nodes remove" not in scenario.wait_for_problem("has been down")
    scenario.cluster.start([scenario.a])
    scenario.wait_for_problem("shard 1 is lost")
    wait_until(lambda: f"{scenario.b} at sequence 1" in scenario.ctl("shards show 1"), "the copy is listed")
    assert "no complete copy" in scenario.ctl(f"shards recover 1 --from {scenario.a} --accept-data-loss", 1)
    assert "--accept-data-loss" in scenario.recover_from_b(status=1)
    assert "would recover" in scenario.recover_from_b("--dry-run")
    assert "served no" in scenario.ctl("shards show 1")
    scenario.recover_from_b("--accept-data-loss")
    assert scenario.get() == b"first"
    scenario.wait_until_healthy()
    assert "is served" in scenario.ctl("shards recover 1 --empty --accept-data-loss", 1)


@pytest.mark.full
def test_a_lost_shard_is_served_empty_only_on_request(start: Start) -> None:
    """With both disks gone the shard is reported as lost until an operator restarts it empty."""
    scenario = start()
    scenario.wipe(scenario.a)
    scenario.wipe(scenario.b)
    scenario.cluster.start([scenario.a, scenario.b])
    assert "surviving copies: none" in scenario.wait_for_problem("shard 1 is lost")
    with pytest.raises(CoordinatorError):
        scenario.cluster.client(timeout_s=1.0).state.get("ann", "key")
    scenario.ctl("shards recover 1 --empty --accept-data-loss")
    assert scenario.get() is None
    scenario.wait_until_healthy()


@pytest.mark.full
@pytest.mark.parametrize("replacement", [False, True], ids=["rejoins", "was replaced"])
def test_a_newer_copy_is_set_aside_and_can_be_restored(start: Start, replacement: bool) -> None:
    """A copy with writes that a rolled-back primary lacks survives, whether or not its worker gets the shard again."""
    scenario = start()
    scenario.restart_primary_from_old_image()
    assert scenario.get() == b"first"
    if replacement:
        scenario.cluster.add_worker("w3")
        wait_until(lambda: "w3" in scenario.shard().in_sync, "the shard is repaired")
    scenario.cluster.start([scenario.b])
    scenario.wait_for_problem(f"set-aside copy: {scenario.b} at sequence 6")
    scenario.ctl(f"shards recover 1 --from {scenario.b} --accept-data-loss")
    assert scenario.get() == b"newer"
    scenario.wait_until_healthy()


@pytest.mark.full
def test_an_unlimited_wait_and_a_set_aside_copy_end_on_request(start: Start) -> None:
    """The operator lets the old image serve and, after its log has overtaken the newer copy's, discards that copy."""
    scenario = start(replica_wait_s=math.inf)
    scenario.restart_primary_from_old_image()
    for text in ("indefinitely", "has been down", "surviving copies"):
        scenario.wait_for_problem(text)
    scenario.ctl(f"shards recover 1 --from {scenario.a} --accept-data-loss")
    for _ in range(10):
        scenario.put(b"after the fork")
    scenario.cluster.start([scenario.b])
    scenario.wait_for_problem(f"set-aside copy: {scenario.b} at sequence 6")
    assert "--accept-data-loss" in scenario.ctl(f"shards discard 1 --from {scenario.b}", 1)
    scenario.ctl(f"shards discard 1 --from {scenario.b} --accept-data-loss")
    scenario.wait_until_healthy()
    assert not list(scenario.disk(scenario.b).glob("shards/set-aside-*"))
    assert scenario.get() == b"after the fork"


@pytest.mark.full
def test_discarding_one_half_of_a_split_keeps_the_copy_for_the_other(start: Start) -> None:
    """A set-aside copy from before a split is deleted only after a decision about both halves."""
    scenario = start()
    scenario.restart_primary_from_old_image()
    assert scenario.get() == b"first"
    wait_until(lambda: len(scenario.shard().forks) > 0, "the fork is recorded")
    scenario.ctl("shards split 1")
    scenario.cluster.start([scenario.b])
    scenario.wait_for_problem("set-aside copy")
    used = scenario.client.shards.locate(["ann"]).locations[0].shard_id
    [other] = {2, 3} - {used}
    assert f"also holds shard {used}" in scenario.ctl(f"shards discard {other} --from {scenario.b} --accept-data-loss")
    scenario.ctl(f"shards recover {used} --from {scenario.b} --accept-data-loss")
    assert scenario.get() == b"newer"
    scenario.wait_until_healthy()

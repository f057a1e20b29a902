"""Which paths a worker protects, and what it reports where it cannot."""

import sys
from pathlib import Path

import pytest

from coordinator.common.config.settings import ClusterConfig, WorkerSettings
from worker_agent.base.process.confinement import policy
from worker_agent.base.process.confinement.plan import find_gaps, plan_confinement
from worker_agent.base.process.restrictions import kernel
from worker_agent.base.process.restrictions.paths import all_except, outermost, route, without_covered

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="confinement needs Linux")


def create(directory: Path, *names: str) -> list[str]:
    for name in names:
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).touch()
    return [str(directory / name) for name in names]


def test_a_common_prefix_is_not_a_parent() -> None:
    assert outermost(["/no/a/b", "/no/a-b", "/no/a", "/no/ab"]) == ["/no/a", "/no/a-b", "/no/ab"]


def test_a_link_is_covered_neither_by_its_directory_nor_by_its_target(tmp_path: Path) -> None:
    create(tmp_path, "data/certificates/key", "disk/shards/file")
    (tmp_path / "certificates").symlink_to("data/certificates")
    (tmp_path / "data/w1").symlink_to("../disk")
    kept = [f"{tmp_path}/{name}" for name in ("data", "certificates", "data/w1")]
    assert without_covered([*kept, f"{tmp_path}/data/certificates/key", f"{tmp_path}/data/w1/shards"]) == kept


def test_a_route_includes_links_and_their_targets(tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to("real")
    assert route(f"{tmp_path}/link/key")[-3:] == [f"{tmp_path}/{name}" for name in ("link", "real", "real/key")]


def test_only_the_excluded_path_is_left_out(tmp_path: Path) -> None:
    key, other, _ = create(tmp_path, "a/key", "a/other", "b/file")
    assert sorted(all_except([key], str(tmp_path))) == [other, f"{tmp_path}/b"]


def test_keys_and_shards_stay_hidden_in_the_working_directory(tmp_path: Path) -> None:
    """The directory itself cannot be hidden, because the app needs it."""
    config, key, _, _ = create(tmp_path, "cluster.toml", "worker.key", "w1/lock", "agent.py")
    Path(config).write_text('[cluster]\ndata_directory = "."\n[security]\ndirectory = "."\n')
    files = policy.locate_files(["worker-agent"], {}, tmp_path)
    assert files is not None
    paths = map(str, files.private_paths())
    assert set(policy.spare(paths, [str(tmp_path)])) == {config, key, f"{tmp_path}/w1"}


def test_the_certificates_of_the_operator_who_joined_a_worker_are_hidden(tmp_path: Path) -> None:
    config, record, _ = create(tmp_path, "w1/cluster.toml", "w1/operator.json", "prod/operator.key")
    Path(record).write_text(f'{{"certificate_directory": "{tmp_path}/prod"}}')
    files = policy.locate_files(["worker-agent", f"--config={config}"], {}, Path("/"))
    assert files is not None
    assert tmp_path / "prod" in files.private_paths()


def test_without_landlock_the_worker_runs_and_says_so(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kernel, "landlock_abi", lambda: 0)
    confinement = plan_confinement(ClusterConfig(), WorkerSettings(), None, Path("unused"))
    assert confinement.wrap(["true"]) == ["true"]
    assert "separate account" in confinement.gaps[0]


def test_a_hidden_path_that_does_not_exist_is_a_gap(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """One beneath another hidden path is covered whenever it is created."""
    monkeypatch.setattr(kernel, "landlock_abi", lambda: 0)
    monkeypatch.setenv("HOME", str(tmp_path))
    create(tmp_path, ".ssh/key")
    settings = WorkerSettings(hidden_paths=("~/.ssh", "~/.ssh/later", "~/.shh"))
    _, gap = plan_confinement(ClusterConfig(), settings, None, Path("unused")).gaps
    assert gap.startswith(f"worker.hidden_paths names {tmp_path}/.shh, which does not exist")


def test_each_missing_mechanism_is_a_gap() -> None:
    assert not find_gaps(kernel.SIGNALS_ABI, "")
    signals, mounts = find_gaps(2, "not permitted")
    assert "signal" in signals
    assert "truncate" in mounts

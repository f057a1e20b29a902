"""The secrets and names that a stateless instance may not have."""

import pytest

from coordinator.api.v1.catalog_pb2 import RegisterAppRequest, TaskDefinition, TaskTraits
from coordinator.api.v1.enrolment_types_pb2 import WorkerConstraints
from coordinator.common.config.loader import render
from coordinator.common.config.sdk import CacheSettings
from coordinator.common.config.sections.backup import BackupSettings
from coordinator.common.config.sections.blobs import BlobSettings
from coordinator.common.config.sections.tasks import PoolSettings, SourceSettings, TaskSettings
from coordinator.common.config.settings import ClusterConfig, WorkerSettings
from coordinator.common.model.clock import ManualClock
from coordinator.common.model.errors import Forbidden
from coordinator.features.auth.enrolment.worker_config import worker_config
from coordinator.fleet.tasks.ownership import require_names
from tests.support.fakes.grants import make_grants


@pytest.mark.parametrize("password", ["hunter2", "separate"])
def test_an_instance_gets_no_credential_of_a_source_or_the_bucket(password: str) -> None:
    config = ClusterConfig(
        tasks=TaskSettings(sources=(SourceSettings("orders", "redis://:hunter2@host/0"),)),
        cache=CacheSettings(redis_url=f"redis://:{password}@host/1"),
        blobs=BlobSettings(url="s3://key:hunter2@bucket"),
        backup=BackupSettings(url="s3://key:for-masters@backups"),
    )
    text = render(worker_config(config, "a1", WorkerConstraints(weight=1)), all_secrets=True)
    assert ("hunter2" in text, "separate" in text) == (False, password == "separate")
    assert "for-masters" not in text + render(worker_config(config, "w1", None), all_secrets=True)


def test_an_instance_has_the_protections_of_every_listed_worker() -> None:
    """A worker with a table of its own keeps its settings."""
    strict = WorkerSettings("w1", gateway_tls=True, hidden_paths=("/backups",))
    trusted = WorkerSettings("w2", confine=False)
    config = ClusterConfig(worker=WorkerSettings(confine=False, hidden_paths=("/keys",)), workers=(strict, trusted))
    instance = worker_config(config, "a1", WorkerConstraints(weight=1)).worker
    assert (instance.gateway_tls, instance.confine, instance.hidden_paths) == (True, True, ("/keys", "/backups"))
    assert worker_config(config, "w2", None).worker == trusted


def test_each_user_and_generation_has_a_key() -> None:
    grants = make_grants(ManualClock())
    assert len({grants.user_key(user, number) for user in ("ann", "bob") for number in (0, 1, 1)}) == 4


def test_an_instance_may_not_claim_an_unlisted_or_reserved_name() -> None:
    def register(name: str, pool: str) -> None:
        settings = TaskSettings(pools=(PoolSettings(name="a", names=("chat",)),))
        require_names(RegisterAppRequest(tasks=[TaskDefinition(name=name, pool=pool)]), {}, settings)

    register("chat", "a")
    register("free", "b")
    for name, pool in (("free", "a"), ("chat", "b")):
        with pytest.raises(Forbidden, match=f"tasks.pools.{pool}.names"):
            register(name, pool)


def test_a_summary_task_is_allowed_wherever_its_own_task_is() -> None:
    def register(pool: str) -> None:
        settings = TaskSettings(pools=(PoolSettings(name="a", names=("chat",)),))
        task = TaskDefinition(name="summaries.chat", pool=pool, traits=TaskTraits(summarizes_threads=True))
        require_names(RegisterAppRequest(tasks=[task]), {}, settings)

    register("a")
    with pytest.raises(Forbidden, match="may not register"):
        register("b")

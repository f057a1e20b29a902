"""A first release without a table of its own keeps the [llm] that serves."""

from unittest.mock import Mock

import pytest

from coordinator.api.v1.release_pb2 import ROLLOUT_STATE_SERVING, InstanceRollout
from coordinator.apps.deployments.cli.running_llm import find_running_llm
from coordinator.common.model.errors import DefiniteError

OWN = '{"model": "own"}'


def running_llm(**tables_by_id: str) -> str:
    client = Mock(get=lambda worker_id: Mock(llm=tables_by_id[worker_id]))
    client.releases_of().instances = [
        InstanceRollout(id=name, state=ROLLOUT_STATE_SERVING, is_stateless=name == "stateless") for name in tables_by_id
    ]
    return find_running_llm(Mock(client=lambda _: client), "shop:app")


def test_the_shard_workers_decide() -> None:
    assert running_llm(first=OWN, unloaded="", stateless="{}") == OWN
    assert running_llm(stateless="{}") == "{}"


@pytest.mark.parametrize("tables", [{"first": OWN, "second": "{}"}, {"stateless": OWN}])
def test_otherwise_the_operator_does(tables: dict[str, str]) -> None:
    """The workers disagree, or cannot be trusted with the others' keys."""
    with pytest.raises(DefiniteError, match="table that you want"):
        running_llm(**tables)

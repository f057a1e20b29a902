"""One user's large or bad input leaves the other users of a pool alone."""

from collections.abc import Iterator
from dataclasses import replace

import pytest

from coordinator.client import ClusterClient, QueueFull, TaskFailed
from coordinator.common.config.settings import ClusterConfig
from tests.support.app_cluster import app_cluster
from tests.support.waiting import WAIT_S

pytestmark = pytest.mark.full


@pytest.fixture(scope="module")
def client(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterClient]:
    def change(config: ClusterConfig) -> ClusterConfig:
        return replace(config, tasks=replace(config.tasks, user_bytes_max=1 << 20))

    directory = tmp_path_factory.mktemp("shares")
    with app_cluster(directory, "tests.support.apps.shares:app", workers=1, change=change) as cluster:
        yield cluster.client()


def test_a_user_with_a_full_share_is_refused(client: ClusterClient) -> None:
    """Another user is admitted."""
    arguments = {"rows": [], "text": "x" * 400_000}
    for _ in range(3):
        client.tasks.submit("process_id", arguments, user="hoarder", delay_s=600)
    with pytest.raises(QueueFull, match="user_bytes_max"):
        client.tasks.submit("process_id", arguments, user="hoarder")
    assert client.tasks.submit("process_id", arguments, user="ann").result(timeout_s=WAIT_S)


def test_arguments_with_very_many_items_are_decoded_in_another_process(client: ClusterClient) -> None:
    """The move does not use up an attempt."""
    shared = client.tasks.submit("process_id", {"rows": []}, user="ann").result(timeout_s=WAIT_S)
    large = client.tasks.submit("process_id", {"rows": [1] * 600_000}, user="bob", attempts_max=1)
    assert large.result(timeout_s=WAIT_S) != shared


def test_the_error_of_a_batch_reaches_only_the_user_who_caused_it(client: ClusterClient) -> None:
    """The other item succeeds in its only attempt."""
    bad = client.tasks.submit("parse", {"text": "secret"}, user="bob", attempts_max=1)
    good = client.tasks.submit("parse", {"text": "7"}, user="ann", attempts_max=1)
    assert good.result(timeout_s=WAIT_S) == 7
    with pytest.raises(TaskFailed, match="secret"):
        bad.result(timeout_s=WAIT_S)

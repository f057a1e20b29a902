"""In every framework, a stopped turn is charged the provider's count, and does not delay the user's next turn."""

from collections.abc import Iterator

import pytest

from coordinator.local.local_cluster import LocalCluster
from tests.support.app_cluster import app_cluster
from tests.support.handlers import handlers_of
from tests.support.providers import openai_environment
from tests.support.waiting import WAIT_S, wait_until
from worker_agent.testing import Hold, ModelReply, StandInModel

pytestmark = pytest.mark.full


@pytest.fixture(scope="module")
def model() -> Iterator[StandInModel]:
    with StandInModel(default=ModelReply("Fine.", output_tokens=10)) as running:
        yield running


@pytest.fixture(scope="module")
def cluster(model: StandInModel, tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with pytest.MonkeyPatch.context() as patch:
        for name, value in openai_environment(model).items():
            patch.setenv(name, value)
        with app_cluster(tmp_path_factory.mktemp("stopped"), "tests.support.apps.stoppable:app", workers=1) as running:
            yield running


@pytest.mark.parametrize("way", ["langgraph", "pydantic_ai", "openai_agents", "blocking_client", "blocking_llm"])
def test_the_next_turn_ends_before_the_stopped_call(cluster: LocalCluster, model: StandInModel, way: str) -> None:
    client = cluster.client(timeout_s=WAIT_S)
    hold = Hold()
    model.script.append(ModelReply("One two three four.", hold=hold, output_tokens=15_000))
    stopped = client.tasks.submit(f"with_{way}", {"message": "Why?"}, user=way)
    assert hold.reached.wait(WAIT_S), stopped.get().error
    stopped.cancel()
    client.tasks.submit(f"with_{way}", {"message": "Never mind."}, user=way).result(WAIT_S)

    hold.release()
    wait_until(lambda: not client.quotas.usage().open_reservations, "the stopped call is settled")
    (total,) = client.quotas.history(user=way)
    assert (total.output_tokens, total.estimated_calls) == (15_010, 0)


def test_a_crash_releases_the_hold_of_a_stopped_call(cluster: LocalCluster, model: StandInModel) -> None:
    client = cluster.client(timeout_s=WAIT_S)
    hold = Hold()
    model.script.append(ModelReply("One two three four.", hold=hold))
    stopped = client.tasks.submit("with_pydantic_ai", {"message": "Why?"}, user="ann")
    assert hold.reached.wait(WAIT_S)
    stopped.cancel()
    stopped.wait(WAIT_S)
    assert client.quotas.usage().open_reservations == 1

    for handler in handlers_of(cluster.process(cluster.worker_ids[0]).process_id):
        handler.kill()
    wait_until(lambda: not client.quotas.usage().open_reservations, "the stopped call is settled")
    (total,) = client.quotas.history(user="ann")
    assert total.estimated_calls == 1
    assert total.output_tokens < 10

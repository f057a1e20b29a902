"""The limits of a model call that waits for its provider inside a step."""

from collections.abc import Iterator
from contextlib import closing

import pytest

from coordinator.client import TaskFailed
from coordinator.fleet.tasks.client import TaskHandle
from tests.integration.worker_agent.sdk.llm.shop import Shop, await_waiting, open_shop
from tests.support.app_cluster import start_all
from tests.support.waiting import WAIT_S, wait_until
from worker_agent.testing import HttpError

pytestmark = pytest.mark.full


@pytest.fixture(scope="module")
def shop(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shop]:
    with open_shop(tmp_path_factory.mktemp("shop")) as opened:
        yield opened


@pytest.mark.parametrize("step_timeout_s", [None, 3])
def test_the_wait_is_shown_and_counts_towards_no_timeout(shop: Shop, step_timeout_s: float | None) -> None:
    client = shop.cluster.client()
    order = shop.order(HttpError(429, retry_after_s=4))
    arguments = {"message": order, "step_timeout_s": step_timeout_s}
    task = client.tasks.submit("small", arguments, user=order, timeout_s=3)
    behind = client.tasks.submit("small", {"message": "order-next"}, user=order)
    await_waiting(behind, "must finish first, and waits for a provider")
    told: list[str] = []

    def on_waiting(line: str) -> None:
        told.append(line)
        shop.faults.pop(order, None)

    ended = task.wait(WAIT_S, on_waiting=on_waiting)
    assert "returned HTTP 429" in told[0]
    assert (ended.state, len(ended.attempts), shop.refunds(order)) == ("succeeded", 1, 1)
    behind.result(WAIT_S)


def test_half_of_the_pool_waits_until_it_is_stopped(shop: Shop) -> None:
    """Those two are no demand for the autoscaler. A third uses up its attempts, and other work still runs."""
    client = shop.cluster.client()

    def submit() -> TaskHandle[str]:
        order = shop.order(HttpError(502, retry_after_s=0.1))
        return client.tasks.submit("small", {"message": order}, user=order, attempts_max=2)

    def throttled_slots() -> float | None:
        return client.metrics.current("pool").get("small", {}).get("throttled_slots")

    waiting = [submit(), submit()]
    for task in waiting:
        await_waiting(task)
    wait_until(lambda: throttled_slots() == 2, "both count as retries")
    with pytest.raises(TaskFailed, match="HTTP 502"):
        (third := submit()).result(WAIT_S)
    assert [each.outcome for each in third.get().attempts] == ["failed", "failed"]
    client.tasks.submit("unrelated").result(WAIT_S)

    waiting[0].cancel()
    assert waiting[0].wait(WAIT_S).state == "cancelled"
    await_waiting(fourth := submit())
    for task in (waiting[1], fourth):
        task.cancel()
    wait_until(lambda: throttled_slots() == 0, "no call waits")


def test_a_thread_shows_the_wait_and_can_stop_it(shop: Shop) -> None:
    threads = shop.cluster.client().threads
    order = shop.order(HttpError(503, retry_after_s=900))
    turn = threads.post("small", order, user=order, thread="a")
    with closing(threads.follow("a", user=order)) as events:
        assert "waits for a provider" in next(each for each in events if each.type == "waiting").waiting_reason
    assert threads.stop("a", user=order) == 1
    assert (turn.wait(WAIT_S).state, shop.refunds(order)) == ("cancelled", 1)


def test_a_shutdown_ends_the_wait_and_uses_an_attempt(shop: Shop) -> None:
    order = shop.order(HttpError(503, retry_after_s=900))
    task = shop.cluster.client().tasks.submit("small", {"message": order}, user=order, attempts_max=1)
    await_waiting(task)
    assert not shop.cluster.stop(["w1"])
    start_all(shop.cluster)
    assert [each.outcome for each in task.wait(WAIT_S).attempts] == ["failed"]

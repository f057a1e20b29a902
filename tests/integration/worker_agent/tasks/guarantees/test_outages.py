"""A shard that is down holds up only what is addressed to its users."""

from dataclasses import replace
from pathlib import Path

import pytest

from coordinator.common.config.settings import ClusterConfig
from tests.integration.worker_agent.tasks.guarantees.support import APP, Gate, history, wait_suspended
from tests.support.app_cluster import app_cluster
from tests.support.owners import owner_of, spread_users
from tests.support.waiting import WAIT_S, wait_until

pytestmark = [pytest.mark.behaviour, pytest.mark.full]


def configure(config: ClusterConfig) -> ClusterConfig:
    """Give each shard one replica, and run the handlers on w1."""
    first, *others = config.workers
    return replace(
        config,
        placement=replace(config.placement, replicas=1),
        worker=replace(config.worker, app=""),
        workers=(first, *(replace(each, app="") for each in others)),
    )


def test_a_child_a_signal_and_a_cancellation_wait_for_their_users_shard(tmp_path: Path) -> None:
    """Meanwhile the same sender reaches a third user. Each arrives once, even if the sender's owner restarts first."""
    with app_cluster(tmp_path / "cluster", APP, workers=3, change=configure) as cluster:
        client = cluster.client()
        wait_until(lambda: len(spread_users(client)) == 3, "every worker owns users")
        ann, bob, cat = sorted(spread_users(client), key=lambda user: owner_of(client, user))
        (gate := Gate(client, str(tmp_path / "gate"))).open("all")
        submit = client.tasks.submit
        parent, listener = submit("family", {"other": bob}, user=ann), submit("collect", user=bob)
        wait_suspended(parent, listener)

        cluster.kill("w2")
        parent.cancel()
        assert parent.wait(WAIT_S).state == "cancelled"
        senders = [
            submit("notify", {"gate": gate.path, "task_id": listener.id}, user=ann),
            submit("delegate", {"gate": gate.path, "other": bob}, user=ann, attempts_max=10),
        ]
        gate.wait_for("notify")
        wait_until(lambda: list(senders[1].steps()), "the child is on its way")
        assert submit("delegate", {"gate": gate.path, "other": cat}, user=ann).result(WAIT_S) == [0, 1, 2, "last"]
        assert not any(each.get().finished_unix_ms for each in senders)

        cluster.kill("w1")
        cluster.start()
        assert [each.result(WAIT_S) for each in (*senders, listener)] == [None, [0, 1, 2, "last"], []]
        wait_until(
            lambda: (
                sorted(each.state for each in client.tasks.list(user=bob).tasks)
                == ["cancelled", "succeeded", "succeeded"]
            ),
            "the cancellation arrives",
        )
        assert sorted(history(client, bob), key=len) == [[], [0, 1, 2, "last"]]

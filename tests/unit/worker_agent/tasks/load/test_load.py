"""A worker's utilization."""

import pytest

from coordinator.api.v1.session_pb2 import Utilization
from worker_agent.cluster.load.loops import LoopTimes, LoopUse
from worker_agent.cluster.load.utilization import AppLoad, HandlerGroup, compute_own_use, compute_utilization


def loop(*, cpu: float = 0, runnable: float = 0, unanswered: float = 0) -> LoopUse:
    """Return a loop that has had these shares of a minute."""
    use = LoopUse(LoopTimes(0, 0, 0), now_s=0)
    use.observe(LoopTimes(60 * cpu, 60 * runnable, 60 * unanswered), now_s=60)
    return use


@pytest.mark.parametrize(
    ("worker", "app", "cores", "percent"),
    [
        pytest.param(loop(cpu=1), AppLoad(), 16, 100, id="one saturated loop on 16 cores"),
        pytest.param(loop(cpu=0.3, runnable=0.9), AppLoad(), 2, 90, id="waiting for a core"),
        pytest.param(loop(), AppLoad(0, [HandlerGroup([loop(cpu=1)], 4)]), 4, 25, id="more processes may start"),
        pytest.param(loop(), AppLoad(0, [HandlerGroup([loop(unanswered=0.8)], 1)]), 4, 80, id="blocking calls"),
        pytest.param(loop(cpu=0.1), AppLoad(0, [HandlerGroup([loop(cpu=0.2)], 1)]), 0.5, 60, id="a CPU quota"),
        pytest.param(loop(), AppLoad(slots_share=0.4), 2, 40, id="slots"),
        pytest.param(loop(), AppLoad(), 2, 10, id="memory"),
    ],
)
def test_utilization_is_the_scarcest_share(worker: LoopUse, app: AppLoad, cores: float, percent: float) -> None:
    """Whatever runs out first decides."""
    assert compute_utilization(worker, app, cores=cores, memory_share=0.1).percent == pytest.approx(percent)


def test_more_instances_relieve_neither_shards_nor_a_deployment() -> None:
    """The autoscaler gets only the load that it can spread."""
    app = AppLoad(groups=[HandlerGroup([loop(cpu=0.2)], 1)], is_settled=True)

    def measure(load: AppLoad) -> Utilization:
        return compute_utilization(loop(cpu=0.9), load, cores=4, memory_share=0.95)

    assert measure(app).app_percent == 20
    assert measure(app._replace(is_stateless=True)).app_percent == 90
    assert measure(app._replace(elastic_share=1)).app_percent == 100
    assert not measure(app._replace(is_settled=False)).HasField("app_percent")


@pytest.mark.parametrize(("worker_cores", "handler_cores", "percent"), [(0.6, 0.36, 90), (0.98, 0.02, 8)])
def test_handlers_have_only_the_cores_that_a_shard_worker_leaves(
    worker_cores: float, handler_cores: float, percent: float
) -> None:
    """Chat fills a machine of one core with a third of it in the handlers. Another instance would take that third."""
    app = AppLoad(groups=[HandlerGroup([loop(cpu=handler_cores)], 1)], is_settled=True)
    assert compute_utilization(loop(cpu=worker_cores), app, cores=1, memory_share=0).app_percent == percent


def test_waiting_for_a_core_is_no_reason_for_another_process() -> None:
    """Computing and blocking are."""
    assert loop(cpu=0.4, runnable=0.9, unanswered=0.5).own_share == pytest.approx(0.4)
    assert loop(cpu=0.1, runnable=0.1, unanswered=0.9).own_share == pytest.approx(0.9)


@pytest.mark.parametrize("waiting", [0, 0.4])
def test_a_workers_own_use_does_not_depend_on_its_neighbours(waiting: float) -> None:
    """A blocking call still counts."""
    handler = loop(cpu=0.1, runnable=0.1 + waiting, unanswered=0.5 + waiting)
    app = AppLoad(groups=[HandlerGroup([handler], 1)])
    own = compute_own_use(loop(cpu=0.3, runnable=0.3 + waiting), app, cores=2, memory_share=0)
    assert (own.worker_loop_percent, own.loops_percent) == (30, 50)

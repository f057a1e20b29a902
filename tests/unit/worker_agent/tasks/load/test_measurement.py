"""How readings become the load that a worker reports."""

import asyncio
from unittest.mock import Mock

import psutil
import pytest

from worker_agent.cluster.load.loops import LoopTimes, LoopUse
from worker_agent.cluster.load.meter import UtilizationMeter
from worker_agent.cluster.load.utilization import AppLoad, ReportedUtilization
from worker_agent.common.protocol.commands import Pong
from worker_agent.tasks.load import handler_loop
from worker_agent.tasks.load.handler_loop import HandlerLoop

IDLE = LoopTimes(cpu_s=0, runnable_s=0, unanswered_s=0)
GIB = 1 << 30


@pytest.mark.parametrize("elapsed_s", [0, 0.1])
def test_a_short_burst_does_not_make_a_loop_busy(elapsed_s: float) -> None:
    """On a coarse clock, it may even seem to take no time."""
    use = LoopUse(IDLE, now_s=0)
    use.observe(IDLE._replace(cpu_s=0.1), now_s=elapsed_s)
    assert use.busy_share < 0.1


def test_the_balancers_see_a_lasting_load_but_no_spike() -> None:
    """They all react at once. The result is rounded, so that it rarely has to be sent."""
    reported = ReportedUtilization()
    reported.observe(100)
    assert reported.percent <= 20
    for _ in range(50):
        reported.observe(81)
    assert reported.percent == 80


@pytest.mark.parametrize(
    ("used_gib", "available_gib", "percent"),
    [
        pytest.param(1, 100, 25, id="its own limit"),
        pytest.param(1, 1, 50, id="a full host"),
        pytest.param(5, 100, 100, id="above its limit"),
    ],
)
def test_memory_is_a_share_of_what_the_worker_could_get(
    monkeypatch: pytest.MonkeyPatch, used_gib: int, available_gib: int, percent: int
) -> None:
    """Other programs may have left it less than its 4 GiB."""
    monkeypatch.setattr(psutil, "virtual_memory", lambda: Mock(available=available_gib * GIB, total=128 * GIB))
    meter = UtilizationMeter(cores=1, memory_bytes=4 * GIB, app_bytes=4 * GIB)
    assert meter.measure(AppLoad(), used_bytes=used_gib * GIB).memory_percent == percent


def test_own_memory_is_a_share_of_the_host_without_a_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    """What other programs have taken does not count."""
    monkeypatch.setattr(psutil, "virtual_memory", lambda: Mock(available=GIB, total=4 * GIB))
    meter = UtilizationMeter(cores=1, memory_bytes=float("inf"), app_bytes=float("inf"))
    assert meter.measure(AppLoad(), used_bytes=GIB).own.memory_percent == 25


@pytest.mark.usefixtures("virtual_time")
@pytest.mark.parametrize("blocked_s", [30, 60])
async def test_a_handler_is_busy_while_a_ping_waits(monkeypatch: pytest.MonkeyPatch, blocked_s: int) -> None:
    """A blocking call uses no CPU time. It counts whether or not it has ended, and further pings do not hide it."""
    loop = asyncio.get_running_loop()
    monkeypatch.setattr(handler_loop, "time", Mock(monotonic=loop.time))
    monkeypatch.setattr(handler_loop, "read_loop_times", lambda _, **times: IDLE._replace(**times))
    handler = HandlerLoop(psutil.Process().pid, send_ping=loop.create_future)
    ping = handler.ping()
    assert handler.ping() is ping
    loop.call_later(blocked_s, ping.set_result, Pong(answered_s=loop.time() + blocked_s, has_children=False))
    await asyncio.sleep(50)
    handler.measure(blocked_s=0 if ping.done() else 50)
    assert handler.use.busy_share == pytest.approx(min(1, blocked_s / 50))


@pytest.mark.usefixtures("virtual_time")
@pytest.mark.parametrize("read_after_s", [40, 60], ids=["it reads the answer late", "it has yet to read it"])
async def test_a_starved_worker_does_not_take_its_handler_for_busy(
    monkeypatch: pytest.MonkeyPatch, read_after_s: int
) -> None:
    """It would start another handler process."""
    loop = asyncio.get_running_loop()
    monkeypatch.setattr(handler_loop, "time", Mock(monotonic=loop.time))
    monkeypatch.setattr(handler_loop, "read_loop_times", lambda _, **times: IDLE._replace(**times))
    handler = HandlerLoop(psutil.Process().pid, send_ping=loop.create_future)
    pong = Pong(answered_s=loop.time(), has_children=False)
    loop.call_later(read_after_s, handler.ping().set_result, pong)
    await asyncio.sleep(50)
    handler.measure(blocked_s=0)
    assert handler.use.own_share == 0


def test_a_steady_load_between_two_steps_is_reported_once() -> None:
    """Each change would cost a frame to every dispatcher."""
    reported = ReportedUtilization()
    percents = []
    for percent in [5, 10] * 50:
        reported.observe(percent)
        percents.append(reported.percent)
    assert len(set(percents[50:])) == 1

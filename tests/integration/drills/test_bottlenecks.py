"""Each bottleneck and its remedy from a real cause, while users chat. Run them on a machine that is otherwise idle."""

from __future__ import annotations

import shutil
import sys
import time
from pathlib import Path

import pytest

from tests.integration.drills.chat import serve_chat
from tests.support.faults.contention import busy_disk, congested_loopback, limited_instances
from tests.support.faults.hosts import run_on_hosts
from tests.support.leaks import bytes_until_nearly_full
from tests.support.waiting import WAIT_S, wait_until

pytestmark = pytest.mark.campaign
on_linux = pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")

MEMORY_BYTES = 1 << 30


def test_long_replies_are_healthy_and_overload_is_not(tmp_path: Path) -> None:
    """Replies of 8 s raise nothing and yield a plan. When turns are refused, the status says what to do."""
    with serve_chat(tmp_path) as chat:
        client = chat.client
        before = set(client.status().problems)  # One machine has no redundancy.

        def is_measured() -> bool:
            time.sleep(1)  # A plan reads the history, so do not ask for one without a pause.
            assert not chat.bottlenecks()
            assert set(client.status().problems) <= before
            return client.metrics.plan(500).measured.instances > 0

        chat.provider.reply_s = 8
        with chat.users(80):
            wait_until(is_measured, "the plan is measured", 3 * WAIT_S)
            levels = {each.title: each.level for each in client.metrics.capacity().indicators}
            assert levels["Response time"] == levels["Model latency"] == "ok"
            print(client.metrics.plan(500).basis)  # noqa: T201
            chat.provider.reply_s = 1
        with chat.users(150, cpu_s=0.05):
            wait_until(lambda: "refused because of overload" in str(client.status().problems), "overload is shown")
            print(client.status().problems)  # noqa: T201


def test_a_slow_provider(tmp_path: Path) -> None:
    """Calls that wait for their first token fill the slots, and the pool grows."""
    with serve_chat(tmp_path, is_autoscaled=True) as chat:
        chat.provider.first_token_s = 7
        with chat.users(35):
            chat.wait_for_bottleneck("gpt_throttling")
            chat.wait_for_remedy("to 2 instances (gpt_throttling")
            chat.provider.first_token_s = 0
            chat.wait_for_instances(2)


@on_linux
def test_an_instance_that_uses_up_its_cpu_on_a_quiet_host(tmp_path: Path) -> None:
    """The pool grows."""
    with (
        limited_instances(tmp_path, "cpu.cfs_quota_us", 50_000),
        serve_chat(tmp_path, is_autoscaled=True) as chat,
        chat.users(10, cpu_s=0.15),
    ):
        chat.wait_for_bottleneck("cpu_saturation")
        chat.wait_for_remedy("to 2 instances (cpu_saturation")
        chat.wait_for_instances(2)


@on_linux
def test_a_leak_in_a_container_without_swap(tmp_path: Path) -> None:
    """The pool grows, and the instance is replaced before the kernel kills it."""
    with (
        limited_instances(tmp_path, "memory.limit_in_bytes", MEMORY_BYTES),
        serve_chat(tmp_path, is_autoscaled=True) as chat,
        chat.users(4),
    ):
        chat.turn()
        handler_pid = chat.client.tasks.submit("process_id").result(WAIT_S)
        chat.turn(leak_bytes=bytes_until_nearly_full(handler_pid, machine_bytes=MEMORY_BYTES))
        instance = chat.wait_for_bottleneck("memory_pressure").subject
        chat.wait_for_remedy("to 2 instances (memory_pressure")
        chat.wait_for_remedy(f"replace instance {instance}")
        wait_until(lambda: instance not in chat.client.metrics.current("node"), "it has stopped", 2 * WAIT_S)


@on_linux
def test_a_busy_disk(tmp_path: Path) -> None:
    """The cache writes in the background."""
    with serve_chat(tmp_path) as chat, chat.users(4), busy_disk(tmp_path):
        chat.wait_for_bottleneck("disk_io")
        chat.wait_for_cache(compresses=False, writes_behind=True)


def congest(directory: Path) -> None:
    with serve_chat(directory) as chat, chat.users(4), congested_loopback():
        chat.wait_for_bottleneck("network_congestion")
        chat.wait_for_cache(compresses=True, writes_behind=False)


@pytest.mark.skipif(not shutil.which("tc"), reason="needs tc")
def test_a_congested_network(tmp_path: Path) -> None:
    """The cache compresses its values."""
    run_on_hosts(congest, tmp_path)

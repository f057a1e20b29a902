"""How long a handler process may leave a ping unanswered."""

import asyncio
import subprocess
import sys
from unittest.mock import Mock

import pytest

from worker_agent.tasks.executor.processes.monitor import BLOCKED_S_MAX, ProcessMonitor

PROGRAM = """
import sys, threading
for _ in range(int(sys.argv[1]) - 1):
    threading.Thread(target=threading.Event().wait, daemon=True).start()
print(flush=True)
sys.stdin.read()
"""


@pytest.mark.skipif(sys.platform == "win32", reason="Windows adds threads of its own")
@pytest.mark.parametrize(("threads", "blocked_s_max"), [(64, BLOCKED_S_MAX), (300, 3 * BLOCKED_S_MAX)])
def test_a_loop_that_shares_the_gil_with_hundreds_of_threads_gets_longer(threads: int, blocked_s_max: float) -> None:
    """Otherwise plain handlers that all begin to compute at once would have their process killed."""
    command = [sys.executable, "-c", PROGRAM, str(threads)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        assert child.stdout is not None
        child.stdout.readline()
        unanswered = Mock(asyncio.Future, done=lambda: False)
        monitor = ProcessMonitor(child.pid, bytes_max=1 << 40, ping=lambda: unanswered, retire=Mock(), kill=Mock())
        monitor.check()
        monitor.check()
        assert monitor.blocked_s_max(attempt_count=500) == pytest.approx(blocked_s_max)
        assert monitor.blocked_s_max(attempt_count=1) == BLOCKED_S_MAX, "the threads of an earlier burst are idle"

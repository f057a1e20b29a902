"""Compare the OpenClaw example with a bare `openclaw gateway` that has the same configuration, on an instant model.

- `turn_s`: a warm turn, streamed to its end. Ours includes the replicated checkpoint. The systems alternate.
- `start_s`: from a stopped program until the end of its first turn, with an empty home and with a used one. For ours,
  the worker has restarted, so the files come from the user's shard.

This needs bubblewrap.
"""

from __future__ import annotations

import json
import os
import signal
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory

import httpx

from coordinator.common.config.sdk import LlmSettings, SandboxSettings
from coordinator.common.config.settings import ClusterConfig
from coordinator.local.local_cluster import LocalCluster, wait_until
from coordinator.local.ports import free_ports
from tools.benchmarks.result import OURS, Emit
from tools.dev import openclaw
from tools.dev.models import api_server
from worker_agent.examples import openclaw as example

BARE = "bare"
MODEL = "instant"
MESSAGE = "What is the capital of France?"
TIMEOUT_S = 300
WARM_UP_TURNS, TURNS = 5, 10
PAUSE_S = 0.5
"""OpenClaw goes on working after a reply, which must not slow the other system's turn."""


def run(emit: Emit, wakes: int = 3) -> None:
    """Run all measurements. The first run installs OpenClaw."""
    os.environ.update(openclaw.install())

    def configure(config: ClusterConfig) -> ClusterConfig:
        first, second = config.workers
        return replace(
            config,
            llm=LlmSettings(base_url=url, model=MODEL),
            sandbox=SandboxSettings(read_only_paths=openclaw.directories()),
            placement=replace(config.placement, shards=4, replicas=2),
            workers=(replace(first, app=f"{example.__name__}:app"), second),
        )

    def our_turn() -> None:
        client.tasks.submit("chat", {"message": MESSAGE}, user="ann").result(TIMEOUT_S)

    def time_s(turn: Callable[[], None]) -> float:
        begun_s = time.perf_counter()
        turn()
        elapsed_s = time.perf_counter() - begun_s
        time.sleep(PAUSE_S)
        return elapsed_s

    with (
        TemporaryDirectory() as directory,
        TemporaryDirectory() as home,
        api_server([sys.executable, "-m", "tools.benchmarks.agent.instant_model"]) as url,
        LocalCluster(Path(directory), masters=1, workers=2, change=configure) as cluster,
    ):
        cluster.start()
        client = cluster.client()
        for number in range(1 + wakes):
            cluster.start()
            cluster.wait_ready()
            wait_until(lambda: any(pool.slots for pool in client.pools.list()), TIMEOUT_S, "the app is ready")
            case = {"case": f"wake {number}" if number else "empty home"}
            with bare_gateway(Path(home), url) as (process_id, bare_turn):
                emit(BARE, "start_s", time_s(bare_turn), "s", case)
                os.killpg(process_id, signal.SIGSTOP)  # Its work after a start would slow ours.
                emit(OURS, "start_s", time_s(our_turn), "s", case)
                os.killpg(process_id, signal.SIGCONT)
                if number == wakes:
                    pairs = [(time_s(bare_turn), time_s(our_turn)) for _ in range(WARM_UP_TURNS + TURNS)]
                    for system, samples in zip((BARE, OURS), zip(*pairs[WARM_UP_TURNS:], strict=True), strict=True):
                        emit(system, "turn_s", statistics.median(samples), "s", {"case": "warm"}, samples)
            cluster.stop(cluster.worker_ids[:1])  # This puts the resident to sleep.


def run_default(emit: Emit) -> None:
    """Measure one wake, because each takes over a minute for the two systems."""
    run(emit, 1)


@contextmanager
def bare_gateway(home: Path, model_url: str) -> Iterator[tuple[int, Callable[[], None]]]:
    """Start OpenClaw. Yield its process group, and a function that waits until it is ready and runs a turn."""
    [port] = free_ports(1)
    (config := home / "openclaw.json").write_text(json.dumps(example.configuration(model_url, MODEL, "openai-chat")))
    paths = {"HOME": str(home), "OPENCLAW_CONFIG_PATH": str(config), "OPENCLAW_STATE_DIR": str(home / ".openclaw")}
    environment = {**example.ENVIRONMENT, **paths, "PATH": os.environ["PATH"], "OPENAI_API_KEY": "no-key"}
    program = Path(os.environ["CLAW_DIRECTORY"], openclaw.VERSION, "bin/openclaw")
    command, is_ready = [str(program), "gateway", f"--port={port}"], False

    def turn() -> None:
        nonlocal is_ready
        while not is_ready:
            if process.poll() is not None:
                raise RuntimeError(f"openclaw exited with status {process.returncode}: {log_path.read_text()[-500:]}")
            with suppress(httpx.TransportError):
                is_ready = http.get("/startupz").is_success
            time.sleep(0.05)
        body = {"model": "openclaw", "stream": True, "messages": [{"role": "user", "content": MESSAGE}]}
        response = http.post("/v1/chat/completions", json=body, headers={"x-openclaw-session-key": "agent:main:main"})
        if '"error"' in response.raise_for_status().text:
            raise RuntimeError(response.text)

    with (
        httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=TIMEOUT_S, trust_env=False) as http,
        (log_path := home / "log").open("w") as log,
        subprocess.Popen(command, env=environment, stdout=log, stderr=log, start_new_session=True) as process,
    ):
        try:
            yield process.pid, turn
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)

"""Publish pool metrics as Windows performance counters: `python -m coordinator.windows.counters CONFIG IDENTITY`.

The native counter API needs a compiled resource DLL. The .NET one does not, and every Windows includes it, so this
module computes the raw values and counters.ps1 stores them.
"""

from __future__ import annotations

import json
import logging
import os
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping
from pathlib import Path

from coordinator.client import ClusterClient, connect
from coordinator.common.config.settings import LoggingSettings
from coordinator.common.model.errors import CoordinatorError
from coordinator.common.runtime import logs

SCRIPT = Path(__file__).with_suffix(".ps1")
INTERVAL_S = 1.0
TOTAL = "_total"

Sample = dict[str, dict[str, float]]
"""Maps each pool to its `instances`, and its cumulative `requests`, `model_calls` and `model_time_s`."""

_log = logging.getLogger(__name__)


class Accumulator:
    """Integrates rates into the running totals from which Windows derives rates and averages."""

    def __init__(self) -> None:
        self._totals: defaultdict[str, dict[str, float]] = defaultdict(
            lambda: dict.fromkeys(("requests", "calls", "time_s"), 0.0)
        )

    def add(self, pools: Mapping[str, Mapping[str, float]], elapsed_s: float) -> Sample:
        """Account for `elapsed_s` at the given metrics, and return the raw values of these pools."""
        sample: Sample = {}
        for pool, metrics in pools.items():
            totals = self._totals[pool]
            calls_before = int(totals["calls"])
            totals["requests"] += metrics.get("request_rate", 0) * elapsed_s
            totals["calls"] += metrics.get("gpt_requests_per_min", 0) / 60 * elapsed_s
            # Windows divides the two increases, so time must advance only together with whole calls.
            totals["time_s"] += (int(totals["calls"]) - calls_before) * metrics.get("gpt_response_time", 0) / 1_000
            sample[pool] = {
                "instances": int(metrics.get("healthy_instances", 0)),
                "requests": int(totals["requests"]),
                "model_calls": int(totals["calls"]),
                "model_time_s": totals["time_s"],
            }
        return sample


def samples(client: ClusterClient) -> Iterator[Sample]:
    """Yield a sample every second. It is empty while the cluster is unreachable, which removes the counters."""
    accumulator, previous_s = Accumulator(), time.perf_counter()
    while True:
        try:
            pools = client.metrics.current("pool") | {TOTAL: client.metrics.current().get("", {})}
        except CoordinatorError as error:
            _log.warning("cannot read the metrics: %s", error)
            pools = {}
        now_s = time.perf_counter()
        yield accumulator.add(pools, now_s - previous_s)
        previous_s = now_s
        time.sleep(INTERVAL_S)


def _command(action: str) -> list[str]:
    powershell = Path(os.environ["SYSTEMROOT"], "System32/WindowsPowerShell/v1.0/powershell.exe")
    options = ["-NoProfile", "-NonInteractive", "-InputFormat", "None", "-ExecutionPolicy", "Bypass"]
    return [str(powershell), *options, "-File", str(SCRIPT), action]


def run_script(action: str) -> None:
    """Run the script's "Register" or "Unregister" action. Raises CoordinatorError."""
    done = subprocess.run(_command(action), input="", capture_output=True, errors="replace", check=False)
    if done.returncode:
        raise CoordinatorError(f"cannot {action.lower()} the performance counters: {' '.join(done.stderr.split())}")


def main(config: str, identity: str) -> None:
    """Publish until killed. The script exits when its input closes."""
    logs.configure(LoggingSettings(), identity)
    with (
        connect(config=config, identity=identity) as client,
        subprocess.Popen(_command("Publish"), stdin=subprocess.PIPE, bufsize=0) as script,
    ):
        assert script.stdin is not None
        for sample in samples(client):
            script.stdin.write(json.dumps(sample).encode() + b"\n")


if __name__ == "__main__":
    main(*sys.argv[1:])

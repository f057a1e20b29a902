"""The files that `tools/bench NAME --record` writes: the results of one command, and what they were measured on."""

from __future__ import annotations

import json
import os
import platform
import re
import subprocess
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from pathlib import Path

from tools.benchmarks.result import Result

BENCHMARKS = Path("tools/benchmarks")
RECORDED = BENCHMARKS / "recorded"
OBJECTIVES = "objectives"
"""The name of that benchmark, and of the directory in which each of its parts has a record."""
PAGE = BENCHMARKS / "README.md"
FRONT_PAGE = Path("README.md")
SCALING_CHART = BENCHMARKS / "scaling.svg"
RATIOS_CHART = BENCHMARKS / "ratios.svg"


class RecordError(Exception):
    """Results cannot be attributed to one run of one commit."""


@dataclass(frozen=True, slots=True)
class Origin:
    """The code and the machine of a measurement."""

    commit: str
    date: str
    python: str
    cpu: str
    cores: int


UNRECORDED = Origin(commit="", date="", python="", cpu="", cores=0)
"""For results that are only printed, and whose code may be uncommitted."""


@dataclass(frozen=True, slots=True)
class Record:
    """One command's results."""

    name: str
    arguments: Sequence[str]
    origin: Origin
    duration_s: int
    is_complete: bool
    """False if the command failed or was interrupted."""
    results: Sequence[Result]

    @property
    def command(self) -> str:
        """The command that repeats the measurement."""
        return " ".join(["tools/bench", self.name, *self.arguments])


def find_origin(root: Path) -> Origin:
    """Describe a checkout and this machine. Raises RecordError if the code differs from its commit."""
    outputs = [f":(exclude){each.as_posix()}" for each in (RECORDED, PAGE, FRONT_PAGE, SCALING_CHART, RATIOS_CHART)]
    changes = _git(root, "status", "--porcelain", "--", ".", *outputs)
    if changes:
        raise RecordError(f"a record names its commit, so commit or remove these changes first:\n{changes}")
    return Origin(
        commit=_git(root, "rev-parse", "HEAD"),
        date=datetime.now(UTC).date().isoformat(),
        python=platform.python_version(),
        cpu=_cpu_model(),
        cores=os.cpu_count() or 1,
    )


def save(record: Record, path: Path) -> None:
    """Write a record as JSON, with one result on each line."""
    header = {
        "name": record.name,
        "arguments": record.arguments,
        "origin": asdict(record.origin),
        "duration_s": record.duration_s,
        "is_complete": record.is_complete,
    }
    fields = [f'  "{key}": {json.dumps(value)},' for key, value in header.items()]
    results = ",\n".join(f"    {_encode(each)}" for each in record.results)
    lines = ["{", *fields, '  "results": [', results, "  ]", "}\n"]
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("\n".join(lines), encoding="utf-8", newline="\n")


def load(root: Path) -> list[Record]:
    """Read all records of a checkout. Raises RecordError unless those beside the objectives' are of one commit."""
    records = {path.name: _read(path) for path in sorted((root / RECORDED).glob("*.json"))}
    if len({each.origin.commit for each in records.values()}) > 1:
        commits = ", ".join(f"{name} of {each.origin.commit:.8}" for name, each in records.items())
        raise RecordError(f"the records are of different commits; repeat or delete the older ones: {commits}")
    return [*records.values(), *load_objectives(root)]


def load_objectives(root: Path) -> list[Record]:
    """Read the records of the objectives' parts. A run can be resumed on a later commit, so they may be of several."""
    return [_read(path) for path in sorted((root / RECORDED / OBJECTIVES).glob("*.json"))]


def _encode(result: Result) -> str:
    fields = {
        "system": result.system,
        "metric": result.metric,
        "params": dict(result.params),
        "value": float(f"{result.value:.6g}"),
        "unit": result.unit,
    }
    return json.dumps(fields)


def _read(path: Path) -> Record:
    fields = json.loads(path.read_text(encoding="utf-8"))
    fields["origin"] = Origin(**fields["origin"])
    fields["results"] = [Result(name=fields["name"], **each) for each in fields["results"]]
    return Record(**fields)


def _git(root: Path, *arguments: str) -> str:
    try:
        return subprocess.check_output(["git", *arguments], cwd=root, text=True).rstrip()
    except (OSError, subprocess.CalledProcessError) as error:
        raise RecordError(f"cannot find the commit of {root} ({error}); record in a Git checkout") from error


def _cpu_model() -> str:
    description = Path("/proc/cpuinfo")
    if description.exists() and (model := re.search(r"model name\s*: (.+)", description.read_text())):
        return model[1]
    return platform.machine()

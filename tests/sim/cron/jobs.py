"""The fifteen loops of cluster.toml, the slices of the year, and the policies that a seed draws for the jobs."""

from __future__ import annotations

import random
from dataclasses import dataclass, replace
from functools import lru_cache

from coordinator.common.config import loader
from coordinator.common.config.sections.cron import CronSettings
from coordinator.common.config.settings import ClusterConfig, SessionSettings
from coordinator.common.model.cron import CatchUpPolicy, CronJobSpec, OverlapPolicy, RetryPolicy
from coordinator.features.cron.codec import job_spec_from_proto, job_spec_to_proto
from tools.dev.environment import ROOT

YEAR_FROM_MS = 1_772_323_200_000
"""2026-03-01T00:00:00Z. The daylight saving time changes lie well within the year that starts here."""
YEAR_MS = 365 * 86_400_000
SLICES = 200
SLICE_S = YEAR_MS / 1_000 / SLICES
"""43.8 hours."""
NIGHTLY = (
    ("nightly_berlin", "30 2 * * *", "Europe/Berlin"),
    ("nightly_havana", "15 0 * * *", "America/Havana"),
)
"""Extra jobs at fixed times that daylight saving time skips and repeats."""
ZONES = {"loop_11": "Europe/Berlin", "loop_12": "Australia/Lord_Howe", "loop_13": "America/Havana"}
EDITS = ("*/5 * * * *", "*/7 * * * *", "*/10 * * * *", "3,33 * * * *", "0 */2 * * *", "*/90 */4 * * * *")


@dataclass(frozen=True, slots=True)
class Choice:
    """The policies that seeds draw from."""

    overlaps: tuple[OverlapPolicy, ...] = (OverlapPolicy.SKIP, OverlapPolicy.ALLOW)
    retries: tuple[RetryPolicy, ...] = (RetryPolicy.NEVER, RetryPolicy.ON_LOST)
    catch_ups: tuple[CatchUpPolicy, ...] = tuple(CatchUpPolicy)
    has_jitter: bool = False


CHOICE = Choice(tuple(OverlapPolicy), tuple(RetryPolicy), has_jitter=True)


@lru_cache(maxsize=1)
def load_config() -> ClusterConfig:
    """Load the repository's configuration, with heartbeats every 3 s instead of 0.5 s to save CPU time."""
    config = loader.load(ROOT / "cluster.toml")
    return replace(config, session=SessionSettings(heartbeat_s=3.0, suspect_s=6.0), cron=replace(config.cron, jobs=()))


@lru_cache(maxsize=1)
def load_loops() -> tuple[CronJobSpec, ...]:
    """Load the loops from cluster.toml, round-tripped through protobuf."""
    config = loader.load(ROOT / "cluster.toml")
    return tuple(job_spec_from_proto(job_spec_to_proto(spec)) for spec in config.cron.jobs)


def jobs_of(seed: int, rng: random.Random) -> list[CronJobSpec]:
    """Return a seed's jobs. One seed in four keeps their policies; the others redraw them for about half the jobs."""
    loops = [replace(spec, time_zone=ZONES.get(spec.id, "UTC")) for spec in load_loops()]
    first = loops[-1]
    nightly = [
        replace(first, id=name, task=name, schedule=schedule, time_zone=zone) for name, schedule, zone in NIGHTLY
    ]
    specs = [*loops, *nightly]
    if not CHOICE.has_jitter:
        specs = [replace(spec, jitter_s=0.0) for spec in specs]
    if seed % 4 == 0:
        return specs
    return [draw_policies(spec, rng) if rng.random() < 0.5 else spec for spec in specs]


def draw_policies(spec: CronJobSpec, rng: random.Random) -> CronJobSpec:
    """Return the job with random policies."""
    return replace(
        spec,
        overlap=rng.choice(CHOICE.overlaps),
        overlap_limit=rng.choice((1, 2, 10)),
        retry=rng.choice(CHOICE.retries),
        attempts_max=rng.choice((2, 3, 5)),
        retry_backoff_s=rng.choice((1.0, 30.0)),
        catch_up=rng.choice(CHOICE.catch_ups),
        catch_up_limit=rng.choice((1, 3, 10)),
        catch_up_window_s=rng.choice((600.0, 3_600.0, 7_200.0)),
        start_deadline_s=rng.choice((10.0, 60.0)),
        jitter_s=rng.choice((0.0, 20.0)) if CHOICE.has_jitter else 0.0,
        timeout_s=rng.choice((60.0, 300.0, 900.0)),
    )


def cron_settings() -> CronSettings:
    """Return the cron settings of cluster.toml."""
    return load_config().cron

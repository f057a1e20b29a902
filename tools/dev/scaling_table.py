"""Generate the table of the autoscaler's own rules. Its numbers come from the constants and the default settings."""

from pathlib import Path
from typing import NamedTuple, assert_never

from coordinator.common.config.sections.scaling import PoolScalingSettings
from coordinator.common.model.scaling import Cause
from coordinator.fleet.scaling.autoscaling.deciding import proposals
from tools.benchmarks.page.tables import table
from tools.dev.blocks import replace_block

SCALING_PAGE = Path("coordinator/fleet/scaling/autoscaling/README.md")
DEFAULTS = PoolScalingSettings()


class Row(NamedTuple):
    """One way in which a rule acts."""

    condition: str
    action: str
    policy: str = "both"


def render_scaling_rules(root: Path) -> str:
    """Return the text of the page. Raises MissingBlock."""
    rows = [[f"`{cause}`", *row] for cause in Cause for row in _describe(cause)]
    body = table(["Rule", "Condition", "Action", "Policy"], rows)
    page = (root / SCALING_PAGE).read_text(encoding="utf-8")
    return replace_block(page, body, name="the rules", source="tools/dev/scaling_table.py")


def _describe(cause: Cause) -> list[Row]:
    match cause:
        case Cause.TRACKING:
            return _describe_tracking()
        case Cause.BURST:
            return _describe_burst()
        case Cause.INITIAL:
            return [Row("Autoscaling has just been turned on", "Keep the instances that exist, or start one")]
        case Cause.LIMITS:
            return [Row("The size is outside the minimum or the maximum", "Move it to the nearer one")]
        case Cause.STEADY:
            return [Row("No rule asks for a change, or all running tasks hang", "Keep the size")]
        case Cause.NO_DATA:
            return [Row("The pool's metrics are unavailable", "Keep the size")]
        case Cause.ACTIVATION:
            return [Row("A task waits, and the pool is empty", "Start the pool")]
        case Cause.RESIDENTS:
            condition = "Resident programs that are awake or wait to start need more memory than the pool has"
            action = f"Size for their memory. No decrease goes below its peak of the last {DEFAULTS.observation_s:g} s"
            return [Row(condition, action)]
        case Cause.IDLE:
            condition = "The last instance has had no tasks for several minutes"
            return [Row(condition, "Stop it, if the minimum is 0", "rules")]
        case Cause.PREDICTIVE:
            condition = f"The forecast needs over {proposals.PRESCALE_FACTOR:g} times the current size"
            return [Row(condition, "Size for the forecast")]
        case Cause.EMERGENCY:
            return [Row("Every instance is unhealthy", "Replace all managed ones")]
        case Cause.REMEDIATION:
            return [Row("More instances are the remedy for a bottleneck", "Add instances")]
        case Cause.MANUAL:
            return [Row("An operator gives a command, such as `scale set`", "Do as it says")]
        case Cause.SHARD_WORKER:
            return [Row("The workers with shards are busy", "[Add one](#when-a-worker-is-added)")]
        case _:
            assert_never(cause)


def _describe_tracking() -> list[Row]:
    mean = f"The {DEFAULTS.window_s:g} s mean of demand"
    resize = f"Size for {_percent()}, or for [bursts](#bursty-load)"
    too_high = f"{mean} is over {_percent(proposals.TOLERANCE)} of the slots"
    too_low = f"{mean} stays under {_percent(1 / proposals.TOLERANCE)} for {DEFAULTS.scale_in_cooldown_s / 2:g} s"
    underused = (
        f"The {DEFAULTS.observation_s:g} s mean of a steady demand is under {_percent(proposals.UNDERUSED_FACTOR)}, "
        f"and would be at most {_percent(proposals.ONE_FEWER_TOLERANCE)} with one instance fewer"
    )
    return [
        Row(too_high, resize, "tracking"),
        Row(too_low, resize, "tracking"),
        Row(underused, "Remove one instance", "tracking"),
    ]


def _describe_burst() -> list[Row]:
    threshold = _percent(proposals.BURST_TOLERANCE)
    elastic = f"Demand stays over {threshold} for {2 * DEFAULTS.burst_window_s:g} s"
    named = f"With named slots, the {DEFAULTS.burst_window_s:g} s mean of demand is over {threshold}"
    return [
        Row(elastic, f"Size for {_percent(proposals.TOLERANCE)}, because so short a sample is noisy", "tracking"),
        Row(named, f"Size for {_percent()}", "tracking"),
    ]


def _percent(factor: float = 1.0) -> str:
    """Format a multiple of the default target utilization."""
    return f"{factor * DEFAULTS.target_percent:.3g}%"

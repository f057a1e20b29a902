"""The words for findings that both a feature and `clusterctl status` report."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from coordinator.common.model.formatting import format_names


def describe_silent(shard_ids: Sequence[int]) -> str:
    """Say which shards did not answer."""
    names = format_names([str(each) for each in shard_ids])
    return f"{'shard' if len(shard_ids) == 1 else 'shards'} {names} did not answer"


def describe_incomplete(silent_shards: Sequence[int]) -> str:
    """Return the warning for counts or lists that lack some shards, or "" if there are none."""
    return f"tasks are missing from counts and lists: {describe_silent(silent_shards)}" if silent_shards else ""


def describe_mixed_code(app: str, ids_by_version: Mapping[str, Sequence[str]]) -> str:
    """Say which instances run which version, and what to do."""
    return (
        f"the instances of {app} run different code ({list_versions(ids_by_version)}); "
        "run `clusterctl deploy` in the app's directory, or replace those with old code"
    )


def list_versions(ids_by_version: Mapping[str, Sequence[str]]) -> str:
    """Say which instances have which version."""
    return "; ".join(f"{version} on {format_names(ids)}" for version, ids in sorted(ids_by_version.items()))

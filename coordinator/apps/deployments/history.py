"""Decide which releases an app's history keeps, and where a rollback leads. Pure.

Every deployment gets the next number, even a rollback or one that only changes a variable. Histories are oldest first.
"""

from __future__ import annotations

from collections.abc import Sequence
from copy import copy

from coordinator.api import records
from coordinator.api.v1.release_pb2 import Deployment, Release, VariableChange
from coordinator.common.model.formatting import format_names

EARLIER_RELEASES_MAX = 10
SHORT_HASH_CHARS = 10
SAVED_DEPLOYMENT_NAME = "deployment.bin"
"""The file in which a worker remembers its release."""


def has_same_content(one: Release, other: Release) -> bool:
    """Return whether two releases deploy the same files and settings."""
    return one.archive_hash == other.archive_hash and one.llm == other.llm and one.is_removal == other.is_removal


def is_deployed(release: Release) -> bool:
    """Return whether a record is a real release. Otherwise each worker runs the app from its own disk."""
    return bool(release.number) and not release.is_removal


def with_release(history: Sequence[Release], release: Release) -> list[Release]:
    """Return the history after a deployment."""
    releases = [copy(each) for each in history]
    # Trying again what was rolled back says nothing against the release that it replaces.
    is_rollback = any(each.number == release.copy_of and not each.is_rolled_back for each in history)
    if is_rollback and not has_same_content(release, history[-1]):
        for each in releases:
            if has_same_content(each, history[-1]):
                each.is_rolled_back = True
    releases.append(release)
    if len(releases) > 1 + EARLIER_RELEASES_MAX:
        del releases[_least_useful_position(releases)]
    return releases


def _least_useful_position(releases: Sequence[Release]) -> int:
    """Prefer one that was deployed again, so that ten changes of a key do not push out all earlier code."""
    for position, release in enumerate(releases):
        if any(has_same_content(release, later) for later in releases[position + 1 :]):
            return position
    return 0


def rollback_target(history: Sequence[Release]) -> Release | None:
    """Return the latest release that differs from the current one, and that no rollback has replaced."""
    for release in reversed(history):
        if is_deployed(release) and not release.is_rolled_back and not has_same_content(release, history[-1]):
            return release
    return None


def record_changes(current: Deployment, new: Deployment, *, oldest_number: int) -> None:
    """Note in a new release when its content and each variable last changed, since the oldest release that is kept."""
    release = new.release
    release.content_since = release.number
    if has_same_content(release, current.release):
        release.content_since = current.release.content_since

    numbers = {(each.name, each.pool): each.release for each in current.release.variable_changes}
    old_values = {(each.name, each.pool): each.value for each in current.variables}
    new_values = {(each.name, each.pool): each.value for each in new.variables}
    for variable in {*old_values, *new_values}:
        if old_values.get(variable) != new_values.get(variable):
            numbers[variable] = release.number
    for (name, pool), number in sorted(numbers.items()):
        if number > oldest_number:
            release.variable_changes.add(name=name, pool=pool, release=number)


def variables_changed_after(current: Release, number: int) -> list[VariableChange]:
    """Return the variables that deployments after a release have changed."""
    return [each for each in current.variable_changes if each.release > number]


def describe_content(release: records.Release) -> str:
    """Say in a few words what a release is."""
    if release.is_removal:
        parts = ["each worker's disk"]
    elif release.archive_hash:
        parts = [f"files {release.archive_hash[:SHORT_HASH_CHARS]}"]
    else:
        parts = ["the installed package"]
    if release.copy_of:
        parts.append(f"as in release {release.copy_of}")
    changed_names = [each.name for each in release.variable_changes if each.release == release.number]
    if changed_names:
        parts.append(f"changed {format_names(changed_names)}")
    if release.is_forced:
        parts.append("forced")
    if release.is_rolled_back:
        parts.append("rolled back")
    return ", ".join(parts)

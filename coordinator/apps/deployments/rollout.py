"""Compare what the instances of an app report with what is deployed. Pure.

Every role may read these sentences, so they have names and versions, but no value and no error's text.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence

from coordinator.api.v1 import release_pb2
from coordinator.api.v1.release_pb2 import InstanceRollout, Release
from coordinator.api.v1.session_pb2 import NodeMetrics
from coordinator.common.model.findings import describe_mixed_code, list_versions
from coordinator.common.model.formatting import format_names

MIXED_VERSIONS_MS_MAX = 30_000
"""While images are being replaced, some instance has always started recently."""
LOADING_MS_MAX = 60_000
LIBRARIES_SHOWN_MAX = 3


def state_of(heartbeat: NodeMetrics, current: Release) -> release_pb2.RolloutState.ValueType:
    """Return how far an instance that is connected has come."""
    report = heartbeat.app_report
    if report.deployed_unix_ms > current.deployed_unix_ms:
        return release_pb2.ROLLOUT_STATE_AHEAD
    if heartbeat.app_error and report.failed_release == current.number:
        return release_pb2.ROLLOUT_STATE_FAILED
    if report.is_ready and report.deployed_unix_ms == current.deployed_unix_ms:
        return release_pb2.ROLLOUT_STATE_SERVING
    return release_pb2.ROLLOUT_STATE_LOADING


def describe_failed(app: str, current: Release, instances: Sequence[InstanceRollout]) -> Iterator[str]:
    """Name the instances that cannot load the current release."""
    failed = [each.id for each in instances if each.state == release_pb2.ROLLOUT_STATE_FAILED]
    if failed and current.number:
        yield (
            f"{format_names(failed)} cannot load release {current.number} of {app}; earlier code there gets only the "
            "tasks that no other instance can run; fix the machine, or run `clusterctl releases rollback`"
        )


def describe_late(app: str, current: Release, instances: Sequence[InstanceRollout], *, now_ms: int) -> Iterator[str]:
    """Name the instances that still have earlier code loaded, long after a deployment."""
    loading = [each for each in instances if each.state == release_pb2.ROLLOUT_STATE_LOADING]
    late = [each.id for each in loading if each.report.version and each.report.release < current.number]
    if late and now_ms > current.deployed_unix_ms + LOADING_MS_MAX:
        yield f"release {current.number} of {app} is still loading on {format_names(late)}; see the logs there"


def describe_ahead(app: str, instances: Sequence[InstanceRollout]) -> Iterator[str]:
    """Name the instances that would go back to older code when a restored cluster resumes."""
    ahead = [each.id for each in instances if each.state == release_pb2.ROLLOUT_STATE_AHEAD]
    if ahead:
        yield (
            f"the release of {app} on {format_names(ahead)} is newer than the backup; run `clusterctl deploy` with "
            "the code and the variables that you want, or `clusterctl releases reload` for the backup's"
        )


def describe_hidden_code(app: str, current: Release, instances: Sequence[InstanceRollout]) -> Iterator[str]:
    """Name the instances that came with code of their own, as a new image does."""
    hiding = [each.id for each in instances if each.report.hides_disk]
    if hiding:
        yield (
            f"release {current.number} of {app} hides other code on the disk of {format_names(hiding)}; "
            "to run that code, deploy it, or return to the disks with `clusterctl releases remove`"
        )


def find_differences(app: str, current: Release, instances: Sequence[InstanceRollout], *, now_ms: int) -> Iterator[str]:
    """Describe how the serving instances differ from each other, or from what is deployed."""
    serving = [each for each in instances if each.state == release_pb2.ROLLOUT_STATE_SERVING and each.report.app]
    if not current.archive_hash:
        yield from _mixed_versions(app, serving, now_ms)
    yield from _mixed_libraries(app, serving)
    yield from _missing_variables(serving)
    yield from _missing_where_tasks_fail(serving)
    for names, ids in _group({each.id: ", ".join(each.report.shadowed_variables) for each in serving}).items():
        yield (
            f"on {format_names(ids)}, the machine's value of {names} is shadowed by the deployed one; "
            "remove it from worker.env and run `clusterctl releases reload`, or restart from a shell without it"
        )
    for names, ids in _group({each.id: ", ".join(each.report.needs_restart) for each in serving}).items():
        yield f"restart {format_names(ids)} to apply the change of {names}"


def _mixed_versions(app: str, serving: Sequence[InstanceRollout], now_ms: int) -> Iterator[str]:
    ids_by_version = _group({each.id: each.report.version for each in serving})
    is_settled = all(each.report.loaded_unix_ms < now_ms - MIXED_VERSIONS_MS_MAX for each in serving)
    if len(ids_by_version) > 1 and is_settled:
        yield describe_mixed_code(app, ids_by_version)


def _mixed_libraries(app: str, serving: Sequence[InstanceRollout]) -> Iterator[str]:
    mixed = []
    for name in sorted({name for each in serving for name in each.report.libraries}):
        ids_by_version = _group({each.id: each.report.libraries.get(name, "") for each in serving})
        if len(ids_by_version) > 1:
            mixed.append(f"{name} ({list_versions(ids_by_version)})")
    if len(mixed) > LIBRARIES_SHOWN_MAX:
        mixed[LIBRARIES_SHOWN_MAX:] = [f"and {len(mixed) - LIBRARIES_SHOWN_MAX} more"]
    if mixed:
        yield f"the instances of {app} have different libraries: {', '.join(mixed)}; install the same ones, and deploy"


def _missing_variables(serving: Sequence[InstanceRollout]) -> Iterator[str]:
    """Compare only shard workers with the same pools. Other instances have fewer secrets on purpose."""
    workers = [each for each in serving if not each.is_stateless]
    missing_by_id = {}
    for worker in workers:
        expected = {name for each in workers if each.pools == worker.pools for name in each.report.machine_variables}
        missing_by_id[worker.id] = ", ".join(sorted(expected.difference(worker.report.machine_variables)))
    for names, ids in _group(missing_by_id).items():
        yield (
            f"other machines set {names}, but not the environment file of {format_names(ids)}; "
            "run `clusterctl env set NAME` to give a variable to all, or add it to that file"
        )


def _missing_where_tasks_fail(serving: Sequence[InstanceRollout]) -> Iterator[str]:
    """Name what a stateless instance lacks, once a handler fails there but not on the machines that have it."""
    with_variables = [each.report for each in serving if each.report.machine_variables]
    ids_by_missing = defaultdict[tuple[str, ...], list[str]](list)
    for instance in serving:
        failed = set(instance.report.last_failed_tasks)
        if not instance.is_stateless or not failed:
            continue
        working = [report for report in with_variables if failed.difference(report.last_failed_tasks)]
        expected = {name for report in working for name in report.machine_variables}
        missing = expected.difference(instance.report.machine_variables)
        if missing:
            ids_by_missing[tuple(sorted(missing))].append(instance.id)
    for names, ids in ids_by_missing.items():
        argument = names[0] if len(names) == 1 else "NAME"
        yield (
            f"tasks fail on {format_names(ids)}, and only other machines set {', '.join(names)}; "
            f"if the tasks need that, deploy it with `clusterctl env set {argument}`"
        )


def _group(text_by_id: Mapping[str, str]) -> dict[str, list[str]]:
    """Return the ids that have each text, apart from the empty one."""
    ids_by_text = defaultdict(list)
    for instance_id, text in text_by_id.items():
        if text:
            ids_by_text[text].append(instance_id)
    return ids_by_text

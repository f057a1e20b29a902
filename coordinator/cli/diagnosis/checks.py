"""Find problems in the facts that survey.py has collected. No I/O.

Each check yields its problems and then a summary, which is shown only if there are none. Missing data is a warning, so
that a check never passes because it could not run.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Literal

from coordinator.api import records
from coordinator.cli.diagnosis.survey import ClockSample, DaemonFacts, Survey
from coordinator.cli.verdict import Verdict, evaluate_health
from coordinator.cli.worker_health import health_report
from coordinator.common.config.addresses import is_loopback
from coordinator.common.model.clock import CLOCK_OFFSET_MAX_S, CLOCK_OFFSET_WARN_S, format_offset
from coordinator.common.model.findings import describe_incomplete, describe_mixed_code
from coordinator.common.model.formatting import format_names
from coordinator.common.tls.certificates import RENEWAL_WINDOW, Role

DISK_PERCENT_WARNING = 85
DISK_PERCENT_FAILED = 95
DAY_MS = 86_400_000

Result = Literal["ok", "warning", "failed"]
Results = Iterator[tuple[Result, str]]


@dataclass(frozen=True, slots=True)
class Finding:
    """One line of the report."""

    check: str
    result: Result
    detail: str


def evaluate(survey: Survey) -> list[Finding]:
    """Run every check."""
    findings = []
    checks = (
        _cluster,
        _reachability,
        _health,
        _clocks,
        _certificates,
        _confinement,
        _disks,
        _versions,
        _queues,
        _consul,
    )
    for check in checks:
        found = [Finding(check.__name__.lstrip("_"), *each) for each in dict.fromkeys(check(survey))]
        findings += [each for each in found if each.result != "ok"] or found
    return findings


def verdict_of(survey: Survey) -> Verdict:
    """Return the cluster's health, as `clusterctl status` and the dashboard give it."""
    return evaluate_health(
        survey.status if survey.status.masters else None,
        error=survey.error,
        pools_error=survey.queues_error,
        silent_shards=survey.queues[0].silent_shards if survey.queues else (),
    )


def _cluster(survey: Survey) -> Results:
    """Give the verdict's headline. Its problems stay out, because reports have findings."""
    status = survey.status
    verdict = verdict_of(survey)
    if survey.error:
        yield "failed", f"{verdict.headline}: {survey.error}"
    elif verdict.problems:
        yield "warning", verdict.headline
    if status.shards_unavailable:
        yield "failed", f"{status.shards_unavailable} of {status.shards} shards are unavailable"
    yield "ok", f"{verdict.headline}; {status.leader_id} is the leader of {status.cluster_name}"


def _reachability(survey: Survey) -> Results:
    is_distributed = any(not is_loopback(each.grpc_address) for each in survey.status.masters)
    for daemon in survey.daemons:
        if is_distributed and is_loopback(address := daemon.addresses["gRPC"]):
            yield "failed", f"{daemon} advertises {address}, which other machines cannot reach; set its grpc_address"
        if daemon.errors:
            ports = ", ".join(f"{port} at {daemon.addresses[port]} ({why})" for port, why in daemon.errors.items())
            advice = "it is running, so check" if daemon.has_session else "check that it is running, then"
            # The cluster works without the HTTP ports, which may be closed to this machine on purpose.
            result: Result = "failed" if "gRPC" in daemon.errors else "warning"
            yield result, f"cannot reach {daemon} from here: {ports}; {advice} its addresses and the firewall"
        if daemon.has_session is False and "gRPC" not in daemon.errors:
            yield "failed", f"{daemon} is running but sends no heartbeats; check its log and its route to the leader"
        address = daemon.addresses["gRPC"]
        callers = [each for each in survey.daemons if each.has_session and address in each.unreachable_peer_ports]
        if callers and daemon.has_session:
            port = f"the peer port of {daemon.id} at {callers[0].unreachable_peer_ports[address]}"
            names = format_names([each.id for each in callers])
            yield "failed", f"{names} could not connect to {port}; check its peer_address, peer_bind and the firewall"
    responding = [master for master in survey.status.masters if master.role != "unreachable"]
    reached = {daemon.id for daemon in survey.daemons if "gRPC" not in daemon.errors}
    for master in survey.status.masters:
        if master.role == "unreachable":
            if master.id in reached:
                yield "failed", f"master {master.id} is running, but another master cannot reach it: {master.problem}"
        # The master with the greater id opens the connection.
        elif peers := [each.id for each in responding if each.id > master.id and each.id not in master.connected_peers]:
            link = f"from {format_names(peers)} to {master.id} at {master.peer_address}"
            yield "failed", f"no Raft connection {link}; check peer_address, peer_bind and the firewall"
    yield "ok", f"all {len(survey.daemons)} daemons answer at their advertised addresses"


def _health(survey: Survey) -> Results:
    """Name the workers that are not healthy. Their reasons stay out, because reports have findings."""
    if survey.error:
        yield "warning", "not checked: the masters are unavailable"
        return
    ids_by_verdict = defaultdict(list)
    for view in survey.nodes:
        if view.node.state != "left":
            ids_by_verdict[health_report(view).status].append(view.node.id)
    if not ids_by_verdict:
        yield "failed", "no worker has joined"
    for verdict, ids in sorted(ids_by_verdict.items()):
        if verdict == "healthy":
            yield "ok", f"all {len(ids)} workers are healthy"
        else:
            yield "failed", f"{verdict}: {format_names(ids)}; `clusterctl nodes show {ids[0]}` gives the reasons"


def _clocks(survey: Survey) -> Results:
    yield from _not_checked([each for each in survey.daemons if each.clock is None])
    masters = [each.clock for each in survey.daemons if each.clock and each.role is Role.MASTER]
    if not masters:
        return
    # This machine's clock may be the wrong one, so it is not the reference. It only breaks a tie.
    middle = sorted(masters, key=lambda clock: clock.offset_s)[(len(masters) - 1) // 2 : len(masters) // 2 + 1]
    median = min(middle, key=lambda clock: abs(clock.offset_s))
    clocks = {str(each): each.clock for each in survey.daemons if each.clock}
    bound_s = 0.0
    for name, clock in (clocks | {"this machine": ClockSample(0, 0)}).items():
        offset_s, error_s = clock.offset_s - median.offset_s, clock.error_s + median.error_s
        bound_s = max(bound_s, abs(offset_s) + error_s)
        if (certain_s := abs(offset_s) - error_s) > CLOCK_OFFSET_WARN_S:
            result: Result = "failed" if certain_s > CLOCK_OFFSET_MAX_S and name in clocks else "warning"
            yield result, f"{name} is {format_offset(offset_s)} the masters' median; synchronize it with NTP"
    yield "ok", f"all are within {bound_s * 1_000:.0f} ms of the masters' median"


def _certificates(survey: Survey) -> Results:
    if not survey.local_certificates:
        yield "warning", 'security.mode is "plaintext"; use "mtls" in production'
        return
    yield from _not_checked([each for each in survey.daemons if not each.certificate_expires_ms])
    yield from (
        ("warning", f"{each}: {each.certificate_problem}") for each in survey.daemons if each.certificate_problem
    )
    expires_ms = {str(each): each.certificate_expires_ms for each in survey.daemons} | survey.local_certificates
    days_left = {name: (at_ms - survey.now_ms) // DAY_MS for name, at_ms in expires_ms.items() if at_ms}
    for name, days in days_left.items():
        if days < 0:
            yield "failed", f"the certificate of {name} has expired; see `clusterctl certs --help`"
        elif days < RENEWAL_WINDOW.days:
            yield "warning", f"the certificate of {name} expires in {days} days; see `clusterctl certs --help`"
    yield "ok", f"the first expires in {min(days_left.values())} days"


def _confinement(survey: Survey) -> Results:
    # The gaps arrive with the disk usage, and `_disks` names the workers that have reported neither.
    workers = [each for each in survey.daemons if each.role is Role.WORKER and each.disk_percent is not None]
    for gap in dict.fromkeys(gap for each in workers for gap in each.confinement_gaps):
        names = format_names([each.id for each in workers if gap in each.confinement_gaps])
        yield "warning", f"on {names}, {gap}; see tools/docs/secure/trust.md"
    if survey.lacks_hash_seed:
        yield "warning", "tasks.hash_seed is 0, so callers can craft keys that slow handlers down; choose a random one"
    if workers:
        yield "ok", "handlers and cron jobs cannot reach the workers' files or processes"


def _disks(survey: Survey) -> Results:
    yield from _not_checked([each for each in survey.daemons if each.disk_percent is None])
    for daemon in survey.daemons:
        if daemon.unwritable_shards:
            yield "failed", f"{daemon} cannot write to {daemon.unwritable_shards} shard(s); check its disk and its log"
        if (percent := daemon.disk_percent or 0) >= DISK_PERCENT_WARNING:
            result: Result = "failed" if percent >= DISK_PERCENT_FAILED else "warning"
            yield result, f"the data disk of {daemon} is {percent:.0f}% full; free or add space"
    yield "ok", f"the fullest is at {max(each.disk_percent or 0 for each in survey.daemons):.0f}%"


def _versions(survey: Survey) -> Results:
    yield from _not_checked([each for each in survey.daemons if not each.version])
    users = {survey.client_version: ["this client"]}
    for daemon in survey.daemons:
        if daemon.version:
            users.setdefault(daemon.version, []).append(daemon.id)
    if len(users) > 1:
        versions = "; ".join(f"{version} on {format_names(names)}" for version, names in sorted(users.items()))
        yield "warning", f"mixed builds ({versions}); finish the upgrade"
    status = survey.status
    if (newest := max((each.cluster_version_max for each in status.masters), default=0)) > status.cluster_version:
        yield "warning", f"cluster version {newest} is not enabled yet; upgrade the daemons that `status` names"
    yield "ok", f"all run {survey.client_version}, cluster version {status.cluster_version}"
    if survey.error or survey.apps_error:
        yield "warning", f"apps not checked: {survey.apps_error or 'the masters are unavailable'}"
    for app in survey.apps:
        yield from _rollout(app)
        yield from _serving_code(app)


def _rollout(app: records.AppReleases) -> Results:
    """Name the instances that do not serve what they should. Their errors stay out, because reports have findings."""
    wanted = f"release {app.releases[0].number} of {app.app}" if app.releases else app.app
    advice = "see `clusterctl releases list`"
    for state in sorted({each.state for each in app.instances}):
        names = format_names([each.id for each in app.instances if each.state == state])
        if state == "failed":
            yield "failed", f"{names} cannot load {wanted}; {advice}"
        elif state == "loading":
            yield "warning", f"{wanted} is still loading on {names}; if this lasts, {advice}"
        elif state == "ahead":
            yield "warning", f"the release of {app.app} on {names} is newer than the restored backup; {advice}"
    silent = [each.id for each in app.instances if each.state == "down"]
    if silent:
        yield "warning", f"{app.app} not checked: no data from {format_names(silent)}"


def _serving_code(app: records.AppReleases) -> Results:
    """Compare the serving instances. Unlike the status, this does not wait for a change of images to end."""
    serving = [each for each in app.instances if each.state == "serving" and each.report.version]
    if not serving:
        return
    if app.releases and app.releases[0].archive_hash:
        yield "ok", f"{len(serving)} instance(s) of {app.app} run release {app.releases[0].number}"
        return
    # Without deployed files, each machine has its own copy of the code.
    ids_by_version = defaultdict(list)
    for instance in serving:
        ids_by_version[instance.report.version].append(instance.id)
    if len(ids_by_version) > 1:
        yield "warning", describe_mixed_code(app.app, ids_by_version)
    yield "ok", f"{len(serving)} instance(s) of {app.app} run version {serving[0].report.version}"


def _queues(survey: Survey) -> Results:
    if survey.error or survey.queues_error:
        yield "warning", f"queues not checked: {survey.queues_error or 'the masters are unavailable'}"
    if survey.queues and (silent := survey.queues[0].silent_shards):
        yield "failed", describe_incomplete(silent)
    yield "ok", "all shards report their tasks" if survey.queues else "no queue is in use"


def _consul(survey: Survey) -> Results:
    for state in sorted({each.consul_state for each in survey.daemons} - {""}):
        names = format_names([each.id for each in survey.daemons if each.consul_state == state])
        if state == "connected":
            yield "ok", f"connected: {names}"
        else:
            yield "failed", f"{state}: {names}; check the log, [discovery.consul] and the CONSUL_* variables there"


def _not_checked(daemons: list[DaemonFacts]) -> Results:
    if daemons:
        yield "warning", f"not checked: no data from {format_names([str(each) for each in daemons])}"

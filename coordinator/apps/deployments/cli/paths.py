"""Say which paths a deployment adds, removes and ignores."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Set
from itertools import cycle

from coordinator.api.v1.release_pb2 import Deployment
from coordinator.apps.deployments.archive import list_names
from coordinator.apps.deployments.cli.calls import DeployCalls
from coordinator.apps.deployments.cli.plan import Plan
from coordinator.apps.deployments.selection import IGNORE_NAME, Reason
from coordinator.common.console.output import echo
from coordinator.common.console.session import Session
from coordinator.common.model.errors import CoordinatorError

PATHS_SHOWN_MAX = 20


def show_paths(session: Session, current: Deployment, plan: Plan) -> None:
    """Print how a plan's paths differ from the current release and from its directory."""
    if not plan.archive:
        return
    new = list_names(plan.archive)
    old: set[str] = set()
    old_hash = current.release.archive_hash
    if old_hash == plan.deployment.release.archive_hash:
        old = new
    elif old_hash:
        try:
            old = list_names(session.client(DeployCalls).download(old_hash))
        except CoordinatorError:  # Deploying is the remedy for a lost archive.
            echo("warning: cannot fetch the current release, so all files are listed as added", err=True)
    for line in describe_paths(old=old, new=new, ignored=plan.ignored):
        session.say(f"  {line}")
    for warning in plan.warnings:
        echo(f"warning: {warning}", err=True)


def describe_paths(*, old: Set[str], new: Set[str], ignored: Mapping[str, Reason]) -> Iterator[str]:
    """Yield a line for each of the first paths, and count the rest."""
    paths_by_verb = {
        "added": sorted(new - old, key=_shallow_first),
        "removed": sorted(old - new, key=_shallow_first),
        "ignored": [f"{name} ({reason.value})" for name, reason in ignored.items()],
    }
    # The kinds take turns, so that a hundred new files do not hide one that is missing.
    shown_total = min(PATHS_SHOWN_MAX, sum(map(len, paths_by_verb.values())))
    shown = Counter[str]()
    verbs = cycle(paths_by_verb)
    while shown.total() < shown_total:
        verb = next(verbs)
        if shown[verb] < len(paths_by_verb[verb]):
            shown[verb] += 1

    for verb, paths in paths_by_verb.items():
        for path in paths[: shown[verb]]:
            yield f"{verb} {path if path.isprintable() else ascii(path)}"
        if len(paths) > shown[verb]:
            yield f"{verb} {len(paths) - shown[verb]:,} more"
    if any(reason.may_surprise for reason in ignored.values()):
        yield f"if the app needs an ignored path, add `!PATH` to {IGNORE_NAME}"


def _shallow_first(name: str) -> tuple[int, str]:
    return name.count("/"), name

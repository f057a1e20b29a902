"""Replace a pool's instances one at a time. The reconciler keeps each step safe, so this may be interrupted."""

from __future__ import annotations

import time
from collections.abc import Iterator

from coordinator.api import records
from coordinator.common.model.errors import DefiniteError
from coordinator.fleet.scaling.provisioning.client import InstancesClient
from coordinator.fleet.scaling.provisioning.model import Reason, has_reason
from coordinator.fleet.tasks.client import PoolsClient

POLL_S = 0.5


def roll_pool(instances: InstancesClient, pools: PoolsClient, pool: str) -> Iterator[str]:
    """Replace a pool's managed instances one at a time, and yield progress messages.

    Raises DefiniteError if the pool is not managed, or a new instance is unhealthy.
    """
    old = {row.id for row in instances.list().instances if row.pool == pool and row.phase != "stopping"}
    if not old:
        raise DefiniteError(f"pool {pool!r} has no managed instances; use `clusterctl deploy` instead")
    replaced, new = "", set[str]()
    while True:
        listing = instances.list()
        rows = {row.id: row for row in listing.instances if row.pool == pool}
        (record,) = (each for each in listing.pools if each.name == pool)
        (summary,) = pools.list(pool=pool)
        offers = {each.id: each for each in summary.instances}
        ready = {name for name, row in rows.items() if row.phase == "ready"}
        for name in sorted((ready & offers.keys()) - old - new):
            if not offers[name].excluded_reason:
                new.add(name)
                yield f"{name} is ready with version {offers[name].app_version}"
        # The reconciler withdraws the replacement if its successor fails.
        problems = [record.start_error] if replaced in rows and not rows[replaced].is_retiring else []
        problems += [record.start_error] if _failed_instance(record) in new else []
        problems += [
            f"{name}: {rows[name].reason}" for name in new & rows.keys() - ready if not _is_scaled_in(rows[name])
        ]
        if is_between_steps := replaced not in rows:
            excluded = (offers[name] for name in (ready - old) & offers.keys() if offers[name].excluded_reason)
            problems += [f"{each.id}: {each.excluded_reason}" for each in excluded]
        if problems or record.provisioner_error:
            raise DefiniteError(
                f"the roll has stopped, and {len(old & ready)} of {len(old)} old instances still serve: "
                f"{[*problems, record.provisioner_error][0]}; fix or restore the code, and roll again"
            )
        if old.isdisjoint(rows):
            break
        if is_between_steps and old & ready:
            instances.replace(replaced := min(old & ready), rolling=True)
            yield f"replacing {replaced}"
        time.sleep(POLL_S)
    for name in sorted(offers.keys() - rows.keys() - old):
        yield f"{name} is not managed, and serves version {offers[name].app_version} until you reload it"
    yield f"replaced all {len(old)} managed instances of pool {pool}"


def _failed_instance(pool: records.ManagedPool) -> str:
    # Cluster version 1 has the id only at the start of the text.
    return pool.failed_instance_id or pool.start_error.partition(": ")[0]


def _is_scaled_in(row: records.ManagedInstance) -> bool:
    code = Reason.SCALE_IN if row.reason_code == "scale_in" else Reason.UNSPECIFIED
    return has_reason(Reason.SCALE_IN, stored_code=code, text=row.reason)

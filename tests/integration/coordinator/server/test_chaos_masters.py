"""Three real masters stay linearizable under kill -9, SIGSTOP, restarts, clean stops, corrupt logs and full disks.

`CHAOS_SECONDS` sets the length of the campaign (600 by default), and `CHAOS_SEED` the order of the faults.
"""

from __future__ import annotations

import asyncio
import logging
import os
import random
import signal
import sys
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from pathlib import Path

import pytest

from coordinator.common.model.errors import CoordinatorError
from coordinator.local.local_cluster import LocalCluster
from tests.support.cluster import Cluster
from tests.support.faults.chaos import Clients, shown_by
from tests.support.faults.disk import corrupt_a_log, fill_until_it_ends, start_corrupted
from tests.support.faults.small_disk import small_disk_or_none
from tests.support.waiting import WAIT_S

CAMPAIGN_S = float(os.environ.get("CHAOS_SECONDS", "600"))
SEED = int(os.environ.get("CHAOS_SEED", "1"))

DISK_BYTES = 96 << 20
"""Size of each master's disk, if the system can create small disks. It fits two snapshots and their logs."""

log = logging.getLogger(__name__)
pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="SIGSTOP is POSIX's")


class Faults:
    """Injects faults into the masters. All masters are running again after each fault."""

    def __init__(self, cluster: LocalCluster, clients: Clients, seed: int, *, has_small_disks: bool) -> None:
        self._has_small_disks = has_small_disks
        self.done: Counter[str] = Counter()
        self._cluster = cluster
        self._clients = clients
        self._rng = random.Random(f"faults {seed}")
        self._kinds: list[Callable[[], Awaitable[None]]] = []

    async def run(self, seconds: float) -> None:
        """Inject faults for `seconds`, in rounds of the disk faults and then the others in random order."""
        end_s = time.monotonic() + seconds
        while time.monotonic() < end_s:
            if not self._kinds:
                self._kinds = [
                    self.kill_leader,
                    self.kill_follower,
                    self.pause_leader,
                    self.pause_leader_long,
                    self.pause_follower,
                    self.kill_all,
                    self.stop_leader,
                    self.transfer,
                    self.kill_leader_while_another_pauses,
                ]
                self._rng.shuffle(self._kinds)
                # Disk faults are popped first, because a short run could otherwise miss them. They do not depend
                # on any other fault.
                self._kinds += [self.corrupt_log] + [self.fill_disk] * self._has_small_disks
            fault = self._kinds.pop()
            self.done[fault.__name__] += 1
            await fault()
            await asyncio.sleep(self._rng.uniform(0.3, 2.0))

    async def leader(self) -> str:
        """Wait for a leader and return its id."""
        return await asyncio.to_thread(self._cluster.wait_leader)

    async def follower(self) -> str:
        """Return the id of a random follower."""
        leader = await self.leader()
        return self._rng.choice([id for id in self._cluster.master_ids if id != leader])

    async def kill_leader(self) -> None:
        """Kill the leader with SIGKILL and restart it after a random delay."""
        await self._kill(await self.leader())

    async def kill_follower(self) -> None:
        """Kill a follower with SIGKILL and restart it after a random delay."""
        await self._kill(await self.follower())

    async def kill_all(self) -> None:
        """Kill and restart all masters, like a power failure that loses no written data."""
        for master_id in self._cluster.master_ids:
            self._cluster.kill(master_id)
        self._cluster.start()
        await self.leader()

    async def stop_leader(self) -> None:
        """Stop the leader cleanly, which transfers leadership, and restart it."""
        leader = await self.leader()
        await asyncio.to_thread(self._cluster.stop, [leader])
        stopped = self._cluster.process(leader)
        assert stopped.exit_status == 0, f"{leader} ended with {stopped.exit_status}: {stopped.last_log_line()}"
        self._cluster.start([leader])

    async def transfer(self) -> None:
        """Transfer leadership to a follower, as an operator would."""
        target = await self.follower()
        try:
            async with self._clients.client() as client:
                await client.masters.transfer(target)
        except CoordinatorError as error:
            # A lagging follower cannot take over, so the transfer may fail.
            log.info("transfer to %s: %s", target, error)

    async def pause_leader(self) -> None:
        """Pause the leader for about one election timeout, so that it may or may not lose leadership."""
        await self._pause(await self.leader(), self._rng.uniform(0.2, 1.0))

    async def pause_leader_long(self) -> None:
        """Pause the leader until another master leads. Its responses after it resumes must not be stale."""
        await self._pause(await self.leader(), self._rng.uniform(2.0, 8.0))

    async def pause_follower(self) -> None:
        """Pause a follower, so that its connections go silent."""
        await self._pause(await self.follower(), self._rng.uniform(0.2, 4.0))

    async def kill_leader_while_another_pauses(self) -> None:
        """Lose the quorum briefly, then regain it with a master that missed the last entries."""
        leader = await self.leader()
        other = self._rng.choice([id for id in self._cluster.master_ids if id != leader])
        pausing = asyncio.create_task(self._pause(other, self._rng.uniform(0.5, 3.0)))
        await self._kill(leader)
        await pausing

    async def corrupt_log(self) -> None:
        """Flip a bit in a follower's log or truncate it. The follower refuses to start and is replaced, or recovers."""
        master_id = await self.follower()
        self._cluster.kill(master_id)
        # After a commit without this follower, the others have everything that it ever acknowledged.
        await wait_progress(self._clients, self._cluster)
        what = corrupt_a_log(self._cluster.directory / "data" / master_id, self._rng)
        said = await asyncio.to_thread(start_corrupted, self._cluster, master_id)
        self.done["refused logs"] += bool(said)
        log.info("%s: %s: %s", master_id, what, said or "started")

    async def fill_disk(self) -> None:
        """Fill a master's disk. The master exits with an error and restarts once there is space."""
        master_id = await self.leader() if self._rng.random() < 0.5 else await self.follower()
        await asyncio.to_thread(fill_until_it_ends, self._cluster, master_id)

    async def _kill(self, master_id: str) -> None:
        self._cluster.kill(master_id)
        await asyncio.sleep(self._rng.uniform(0.0, 2.0))
        self._cluster.start([master_id])

    async def _pause(self, master_id: str, seconds: float) -> None:
        process_id = self._cluster.process(master_id).process_id
        assert process_id is not None, f"{master_id} ended: {self._cluster.process(master_id).last_log_line()}"
        address = next(one.grpc_address for one in self._cluster.config.masters if one.id == master_id)
        os.kill(process_id, signal.SIGSTOP)
        try:
            await asyncio.sleep(seconds)
            # These reads queue in the master's socket, so it answers them first when it resumes.
            probing = asyncio.create_task(self._clients.read_at(address))
            await asyncio.sleep(0.05)
        finally:
            os.kill(process_id, signal.SIGCONT)
        await probing


async def wait_progress(clients: Clients, cluster: LocalCluster) -> float:
    """Wait until a new client's write is acknowledged, and return the elapsed seconds."""
    began_s = time.monotonic()
    fresh = Clients(cluster, 1.0, seed=0)
    fresh.history = clients.history
    try:
        async with asyncio.timeout(WAIT_S):
            client = next(iter(fresh._clients.values()))
            while not await fresh.write(client, "job-end-0", "last"):  # noqa: ASYNC110
                await asyncio.sleep(0.01)
    finally:
        await fresh.close()
    return time.monotonic() - began_s


async def wait_equal(cluster: LocalCluster) -> None:
    """Wait until all masters report the same state. Controllers may still change it briefly."""
    for master_id in cluster.master_ids:
        # A master that the last fault restarted may still be catching up.
        await asyncio.to_thread(cluster.wait_rejoined, master_id)
    addresses, credentials = [master.grpc_address for master in cluster.config.masters], cluster.credentials()
    async with asyncio.timeout(WAIT_S):
        while len(set(await asyncio.gather(*(shown_by(one, credentials) for one in addresses)))) > 1:  # noqa: ASYNC110
            await asyncio.sleep(0.1)  # There is no single event to wait for across three masters.


async def chaos(directory: Path, seconds: float, seed: int) -> str:
    """Run the faults under load, check the history, and return a summary for the log."""
    with ExitStack() as disks:
        made = [small_disk_or_none(directory / "data" / id, DISK_BYTES) for id in ("m1", "m2", "m3")]
        problems = [disks.enter_context(disk) for disk in made]
        cluster = disks.enter_context(Cluster(directory, masters=3, workers=0, tests_elections=True))
        cluster.start()
        await asyncio.to_thread(cluster.wait_leader)
        clients = Clients(cluster, seconds, seed)
        faults = Faults(cluster, clients, seed, has_small_disks=not any(problems))
        try:
            await clients.register_nodes()
            until = asyncio.Event()
            working = asyncio.create_task(clients.run(until))
            try:
                await faults.run(seconds)
                back_s = await wait_progress(clients, cluster)
            finally:
                until.set()
                await working
            await wait_equal(cluster)
        finally:
            await clients.close()
        cluster.raise_if_dead()
        began_s = time.monotonic()
        problem = clients.history.problem()
        assert not problem, f"seed {seed}: {problem}"
        happened = ", ".join(f"{count} {name}" for name, count in sorted(faults.done.items()))
        checked_s = time.monotonic() - began_s
        return (
            f"{clients.history.stats()}; faults: {happened}; progress after the last in {back_s:.2f} s; "
            f"no violation, checked in {checked_s:.1f} s"
        )


@pytest.mark.campaign
@pytest.mark.timeout(CAMPAIGN_S + 5 * WAIT_S)
async def test_master_chaos_campaign(tmp_path: Path) -> None:
    """After the faults, the history is linearizable, no rejected write is visible, and the masters agree."""
    log.info("%s", await chaos(tmp_path, CAMPAIGN_S, SEED))

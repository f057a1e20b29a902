"""The client follows the shard map and the event log from one scripted master to the next."""

from __future__ import annotations

from contextlib import aclosing

import pytest

from coordinator.api.v1 import cluster_pb2, types_pb2
from coordinator.client import AsyncClusterClient
from coordinator.common.model.errors import Forbidden, InvalidRequest, NoLeader, RefusalReason, Refused
from coordinator.common.rpc import following
from tests.support.fakes.masters import always, in_turn, masters

SILENCE = None
CUT_OFF = NoLeader("no leader")


def shard_map(generation, cluster_id="c1", **fields):
    shards = [types_pb2.Shard(id=1)]
    return cluster_pb2.WatchShardsResponse(cluster_id=cluster_id, generation=generation, shards=shards, **fields)


async def watched(servers, count, **options):
    async with AsyncClusterClient([server.address for server in servers], **options) as client:
        async with aclosing(client.shards.watch()) as maps:
            seen = [await anext(maps) for _ in range(count)]
    return [(each.cluster_id, each.generation) for each in seen]


@pytest.mark.parametrize("end", [[SILENCE], [CUT_OFF], []], ids=["silent", "error", "clean"])
async def test_a_watch_moves_to_another_master(end, monkeypatch):
    """However a stream stops, the next goes to another master, and only news is yielded."""
    monkeypatch.setattr(following, "SILENCE_S", 1.0)
    heartbeat = cluster_pb2.WatchShardsResponse(cluster_id="c1", generation=6)
    later = [shard_map(4), shard_map(5), heartbeat, shard_map(7), shard_map(2, "restored")]
    async with masters(always([shard_map(5), *end]), always(later)) as servers:
        assert await watched(servers, 3) == [("c1", 5), ("c1", 7), ("restored", 2)]
    assert len(servers[0].requests) == 1


async def test_a_watch_tries_the_masters_that_the_map_names():
    """A client that was given one master survives its loss."""
    async with masters(always([shard_map(2)])) as (added,):
        async with masters(always([shard_map(1, masters=[added.address]), CUT_OFF])) as given:
            assert await watched(given, 2) == [("c1", 1), ("c1", 2)]


async def test_a_watch_skips_masters_without_the_method():
    """During a rolling upgrade one new master is enough, and without any the error says so."""
    async with masters(always([]), always([shard_map(1)])) as (old, new):
        old.unimplemented = {"WatchShards"}
        assert await watched([old, new], 1) == [("c1", 1)]
        with pytest.raises(InvalidRequest, match="does not implement"):
            await watched([old], 1)


async def test_a_watch_outlasts_an_outage_only_after_its_first_map(caplog):
    """Before the first map an outage is an error. Afterwards it is one warning, and a refusal is still an error."""
    async with masters(always([CUT_OFF])) as servers:
        with pytest.raises(NoLeader):
            await watched(servers, 1, timeout_s=0.5)

    def script(request):
        if len(server.requests) == 1:
            return [shard_map(1), CUT_OFF]
        return [shard_map(2), Forbidden("revoked")] if caplog.records else [CUT_OFF]

    async with masters(script) as (server,):
        with pytest.raises(Forbidden):
            await watched([server], 3, timeout_s=0.5)
    (warning,) = caplog.messages
    assert warning.startswith("the shard map may be out of date")


async def test_events_resume_from_a_heartbeat():
    """The position and cluster id are sent even if no event has matched, and a restore is not retried."""
    heartbeat = cluster_pb2.StreamEventsResponse(cluster_id="c1", next_sequence=9)
    restored = Refused(RefusalReason.PRECONDITION, "restored")
    async with masters(in_turn([heartbeat, CUT_OFF], [restored])) as (server,):
        async with AsyncClusterClient([server.address]) as client:
            with pytest.raises(Refused, match="restored"):
                await anext(client.events(follow=True, kind="move"))
    _, resumed = server.requests
    assert (resumed.cluster_id, resumed.from_sequence, resumed.continues) == ("c1", 9, True)

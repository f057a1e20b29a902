"""How quickly masters reconnect after an interruption, in virtual time."""

from __future__ import annotations

from tests.sim.raft.directed import run, running
from tests.sim.raft.world import World

STOOD_STILL_S = 60.0
AGAIN_S_MAX = 0.5
"""Two delays between connection attempts, plus a late packet or two."""


def connected(world: World, id: str) -> set[str]:
    """Return the peers that a master is connected to."""
    node = world.masters[id].node
    assert node is not None
    return set(node.status().connected_peers)


def test_stalled_master_reconnects_immediately_on_resume() -> None:
    """A stalled master's kernel still accepts connections. Peers do not treat its silence as a refusal and back off."""
    with running(3) as world:
        world.masters["m1"].pause()
        world.run_until(world.now_s + STOOD_STILL_S)
        assert connected(world, "m2") == {"m3"}
        world.masters["m1"].resume()
        went_on_s = world.now_s
        run(world, lambda: connected(world, "m1") == {"m2", "m3"}, "it is connected")
        assert world.now_s - went_on_s < AGAIN_S_MAX
        waits = [line for line in world.trace if "no hello within" in line]
        assert len(waits) == 2, "each of the others says so once"

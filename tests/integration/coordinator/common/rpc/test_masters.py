"""A client's connections to the masters."""

import pytest

from coordinator.common.model.errors import Unreachable
from coordinator.common.rpc import masters
from tests.support.dials import refusing_server


async def test_a_dead_master_is_not_redialled_forever(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(masters, "FAILED_IDLE_S", 0.05)
    async with refusing_server() as (address, wait_until_dials_stop):
        connections = masters.Masters([address], timeout_s=5)
        try:
            with pytest.raises(Unreachable):
                await connections.connect(address, 5)
            await wait_until_dials_stop()
        finally:
            await connections.close()

"""The replacement of handler processes."""

from __future__ import annotations

from unittest.mock import AsyncMock, Mock

import pytest

from coordinator.common.model.errors import ConfigError
from worker_agent.tasks.executor import supervisor


async def test_replacement_continues_after_any_error(monkeypatch: pytest.MonkeyPatch) -> None:
    """The error is reported as the pool's problem, and the failed process is retired."""
    process = Mock(start=AsyncMock(side_effect=KeyError("odd")), attempts={})
    monkeypatch.setattr(supervisor, "HandlerProcess", Mock(return_value=process))
    owner = supervisor.Supervisor(Mock(), Mock(), Mock(), lambda: None, Mock())
    owner.start({"default": 0})
    await owner._changed.wait()
    with pytest.raises(ConfigError, match="KeyError: 'odd'"):
        await owner.pick("default")
    (keeper,) = owner._keepers
    assert process.retire.called
    assert keeper.cancel(), "it has ended"

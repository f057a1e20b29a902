"""How the ledger's host groups calls into ticks."""

import asyncio
from typing import Any
from unittest.mock import Mock

import pytest

from coordinator.api.v1.quota_pb2 import QuotaOperation
from coordinator.fleet.quotas.model import OPERATIONS_MAX
from worker_agent.tasks.quotas import host


async def test_a_tick_is_short_unless_one_call_is_larger(monkeypatch: pytest.MonkeyPatch) -> None:
    """An older worker still sends calls of the largest size."""
    sizes = []

    async def tick(calls: list[Any]) -> list[list[Any]]:
        sizes.append(sum(len(call.requests) for call in calls))
        return [[] for _ in calls]

    monkeypatch.setattr(host, "locate_primary", Mock())
    ledger = host.LedgerHost(Mock(), Mock(), Mock(), Mock())
    monkeypatch.setattr(ledger, "_tick", tick)
    await asyncio.gather(*(ledger.request([QuotaOperation()] * size) for size in (1, 100, 100, 100, OPERATIONS_MAX, 1)))
    assert sizes == [1, 200, 100, OPERATIONS_MAX, 1]

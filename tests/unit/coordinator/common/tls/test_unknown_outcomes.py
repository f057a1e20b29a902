"""The audit log's record of calls that have failed."""

import asyncio
from unittest.mock import Mock

import pytest

from coordinator.common.model.errors import OutcomeUnknown, TaskNotFound
from coordinator.common.tls import audit
from coordinator.common.tls.interceptor import auditing_unknown_outcome


@pytest.mark.parametrize(
    ("error", "outcomes"),
    [(OutcomeUnknown, ["OutcomeUnknown"]), (asyncio.CancelledError, ["CancelledError"]), (TaskNotFound, [])],
)
def test_only_a_call_that_may_have_been_applied_is_recorded(error, outcomes, monkeypatch):
    """A lost reply or a caller that hangs up must not hide a deletion."""
    receiver = Mock()
    monkeypatch.setattr(audit, "receivers", [receiver])
    context = Mock(**{"invocation_metadata.return_value": (), "peer.return_value": ""})
    with pytest.raises(error), auditing_unknown_outcome(context, caller="ann", action="Delete", details=""):
        raise error("failed")
    assert [call.args[0].outcome for call in receiver.add.call_args_list] == outcomes

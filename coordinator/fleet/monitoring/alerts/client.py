"""The client namespace for alerts."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from coordinator.api import records
from coordinator.api.conversion import from_proto
from coordinator.api.v1 import alert_pb2
from coordinator.api.v1.alert_pb2_grpc import AlertServiceStub
from coordinator.api.v1.alert_types_pb2 import ChangeAlertRules, CreateSilence, Silence
from coordinator.common.rpc.blocking import blocking
from coordinator.common.rpc.connection import BlockingNamespace, Namespace, encode_record
from coordinator.common.rpc.masters import new_request_id

_POLL_S = 0.2


class AsyncAlertsClient(Namespace):
    """`cluster.alerts`: alerts, rules and silences."""

    async def list(self) -> records.ListAlertsResponse:
        """List pending and firing alerts, silences, and the delivery state of each channel."""
        request = alert_pb2.ListAlertsRequest()
        response = await self._masters.call(lambda link: link.stub(AlertServiceStub).ListAlerts, request)
        return from_proto(records.ListAlertsResponse, response)

    async def rules(self) -> Sequence[records.AlertRule]:
        """List the built-in and applied rules."""
        request = alert_pb2.ListAlertRulesRequest()
        response = await self._masters.call(lambda link: link.stub(AlertServiceStub).ListAlertRules, request)
        return [from_proto(records.AlertRule, each) for each in response.rules]

    async def apply(self, rules: Sequence[records.AlertRule] = (), *, delete: Sequence[str] = ()) -> None:
        """Add, replace and delete rules by name.

        Args:
            rules: The rules to add or replace.
            delete: The names of the rules to delete.

        Raises:
            DefiniteError: A rule or a name is invalid. Nothing has changed.
        """
        change = ChangeAlertRules(rules=[*map(encode_record, rules)], deleted=delete)
        request = alert_pb2.ChangeAlertRulesRequest(change=change, request_id=new_request_id())
        await self._masters.call(lambda link: link.stub(AlertServiceStub).ChangeAlertRules, request)

    async def silence(self, rule: str, *, duration_s: float, subject: str = "*", comment: str = "") -> str:
        """Mute matching alerts, and return the silence's id.

        Args:
            rule: A glob pattern for the rule's name.
            duration_s: How long to mute them, in seconds.
            subject: A glob pattern for the subject, such as "node/w1".
            comment: Why, for other operators.
        """
        create = CreateSilence(silence=Silence(rule=rule, subject=subject, comment=comment), duration_s=duration_s)
        request = alert_pb2.CreateSilenceRequest(create=create, request_id=new_request_id())
        return (await self._masters.call(lambda link: link.stub(AlertServiceStub).CreateSilence, request)).id

    async def unsilence(self, silence_id: str) -> None:
        """End a silence early.

        Args:
            silence_id: The id that `silence` returned.
        """
        request = alert_pb2.DeleteSilenceRequest(id=silence_id, request_id=new_request_id())
        await self._masters.call(lambda link: link.stub(AlertServiceStub).DeleteSilence, request)

    async def test(self, channels: Sequence[str] = (), *, timeout_s: float = 45.0) -> dict[str, str]:
        """Send a test alert to some or all channels. Return each channel's error, which is empty on success.

        Args:
            channels: Their names. By default, all.
            timeout_s: How long to wait for the deliveries, in seconds.
        """
        request = alert_pb2.TestAlertChannelsRequest(channels=channels, request_id=new_request_id())
        queued = await self._masters.call(lambda link: link.stub(AlertServiceStub).TestAlertChannels, request)
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + timeout_s
        while True:
            views = (await self.list()).channels
            errors = {view.name: view.test_error for view in views if view.test_queued and view.name in queued.channels}
            if all(errors.values()) or loop.time() >= deadline_s:
                failed = {name: error or f"not delivered within {timeout_s:g} s" for name, error in errors.items()}
                return dict.fromkeys(queued.channels, "") | failed
            await asyncio.sleep(_POLL_S)


class AlertsClient(BlockingNamespace[AsyncAlertsClient]):
    """The blocking form of `AsyncAlertsClient`."""

    _ASYNC = AsyncAlertsClient

    list = blocking(AsyncAlertsClient.list)
    rules = blocking(AsyncAlertsClient.rules)
    apply = blocking(AsyncAlertsClient.apply)
    silence = blocking(AsyncAlertsClient.silence)
    unsilence = blocking(AsyncAlertsClient.unsilence)
    test = blocking(AsyncAlertsClient.test)

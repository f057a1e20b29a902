"""The tasks `report` and `undelivered`, which act on the final status of an SMS that Twilio has queued.

A callback's URL names the thread's event, so nothing is stored when a message is sent, and a callback may arrive before
the response. A later "delivered" undoes nothing, so their order does not matter either.

`report` succeeds or fails as its message did. The cluster's alerts for a failing task thus watch the number too.
"""

from __future__ import annotations

from dataclasses import dataclass

from coordinator.apps.threads.model import CHANNEL_DEADLINE_S, channel_task
from coordinator.common.model.errors import QueueFull, QuotaExceeded, UserErased, UserSuspended
from worker_agent.channels.common import raise_outage_if_pool_is_full, register_task, submit_detached
from worker_agent.channels.directory import Directory, Entry
from worker_agent.channels.fallback import pass_on_once
from worker_agent.channels.model import crosses_releases, parse_reference
from worker_agent.errors import PermanentError
from worker_agent.sdk.app import App
from worker_agent.sdk.context import Context

FINAL_STATUSES = ("delivered", "undelivered", "failed")
_REGISTRATION_REMEDIES = {
    "30032": "complete the number's toll-free verification in Twilio's console",
    "30034": "register the number for A2P 10DLC in Twilio's console",
    "30035": "wait until Twilio has finished the number's A2P 10DLC registration",
}
_REMEDIES = _REGISTRATION_REMEDIES | {
    "30002": "ask Twilio's support why the account is suspended",
    "30007": "a spam filter has stopped it, so check the number's registration and the text",
    "30019": "the carrier takes only shorter messages",
    "30044": "upgrade the trial account, which sends only short messages",
}
_RECIPIENT_CODES = {"21610", "30003", "30004", "30005", "30006"}
"""The recipient has opted out, is unreachable, has blocked us, is unknown, or is a landline. No operator can help."""


class UndeliveredMessage(PermanentError):
    """Twilio has queued a message, and then failed to deliver it."""


class UnregisteredNumber(UndeliveredMessage):
    """Carriers take no messages from our number. It has its own type, because the cluster's status shows only that."""


@crosses_releases
@dataclass(frozen=True)
class Report:
    """A status callback."""

    message_id: str
    address: str
    reference: str
    """The message's `Outgoing.reference`."""
    status: str
    """One of `FINAL_STATUSES`."""
    error_code: str = ""

    def describe(self) -> str:
        """Say what has failed and what to do. Leave out the address, because a dead letter outlives an erasure."""
        problem = f"Twilio reports message {self.message_id} as {self.status}"
        if not self.error_code:
            return f"{problem}; look it up in Twilio's console"
        remedy = _REMEDIES.get(self.error_code, f"see https://www.twilio.com/docs/api/errors/{self.error_code}")
        return f"{problem} with error {self.error_code}; {remedy}"


class Reports:
    """The tasks `report` and `undelivered` of one channel."""

    def __init__(self, channel: str) -> None:
        self._channel = channel
        self._directory = Directory(channel)

    def install(self, app: App) -> None:
        """Add the tasks to an app."""
        register_task(app, self._report, channel=self._channel, action="report")
        register_task(app, self._undelivered, channel=self._channel, action="undelivered")

    async def _report(self, ctx: Context, report: Report) -> None:
        """Act on a message's final status, as the directory user of its recipient."""
        if report.status == "delivered":
            return
        stored = await ctx.state.get(self._directory.state_key(report.address))
        if stored:
            await self._tell_user(ctx, report, Entry(**stored))
        if report.error_code in _REGISTRATION_REMEDIES:
            raise UnregisteredNumber(report.describe())
        if report.error_code not in _RECIPIENT_CODES:
            raise UndeliveredMessage(report.describe())

    async def _tell_user(self, ctx: Context, report: Report, entry: Entry) -> None:
        try:
            await submit_detached(
                ctx,
                channel_task(self._channel, "undelivered"),
                {"reference": report.reference, "problem": report.describe()},
                user=entry.user,
                since_ms=entry.since_ms,
                deadline_s=CHANNEL_DEADLINE_S,
            )
        except (UserErased, UserSuspended, QuotaExceeded, QueueFull) as error:
            raise_outage_if_pool_is_full(error)
            ctx.log.warning("the report has not reached its user (%s): %s", type(error).__name__, report.describe())

    async def _undelivered(self, ctx: Context, reference: str, problem: str) -> None:
        """Log why a message has not reached the user, and send a reminder through another channel."""
        ctx.log.warning("the message was not delivered: %s", problem)
        position, event_id = parse_reference(reference)
        if not event_id:
            return
        events = await ctx.threads.get(self._channel).events(before=position + 1, limit=1, include_superseded=True)
        # The thread may have been deleted, or the number may now be another user's.
        if events and events[0].id == event_id:
            await pass_on_once(ctx, self._channel, events[0])

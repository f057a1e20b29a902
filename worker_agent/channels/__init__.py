"""Connect threads to messaging services. See tools/docs/agents/channels.md."""

from worker_agent.channels.base import Channel, WebhookChannel
from worker_agent.channels.links import linked_threads
from worker_agent.channels.mail import Email
from worker_agent.channels.model import Incoming, Media, Outgoing
from worker_agent.channels.telegram import Telegram
from worker_agent.channels.twilio import Twilio

__all__ = [
    "Channel",
    "Email",
    "Incoming",
    "Media",
    "Outgoing",
    "Telegram",
    "Twilio",
    "WebhookChannel",
    "linked_threads",
]

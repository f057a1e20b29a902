"""Connect threads to messaging services. See tools/docs/agents/channels.md."""

from worker_agent.channels.base import Channel, WebhookChannel
from worker_agent.channels.formatting.styled import Span
from worker_agent.channels.links import linked_threads, reachable_threads
from worker_agent.channels.mail import Email
from worker_agent.channels.model import Incoming, Media, Outgoing
from worker_agent.channels.phone.channel import Phone
from worker_agent.channels.telegram.channel import Telegram
from worker_agent.channels.twilio import Twilio
from worker_agent.common.conversation.quoting import typed_text

__all__ = [
    "Channel",
    "Email",
    "Incoming",
    "Media",
    "Outgoing",
    "Phone",
    "Span",
    "Telegram",
    "Twilio",
    "WebhookChannel",
    "linked_threads",
    "reachable_threads",
    "typed_text",
]

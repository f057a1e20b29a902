"""Read Telegram's updates. Pure."""

from __future__ import annotations

import re
from typing import Any

from worker_agent.channels.model import Incoming, Media
from worker_agent.channels.telegram import rich

Json = dict[str, Any]

TOPIC = "topic"
"""The key in `Incoming.details` of the id of the message's topic. The main chat has none."""
UPDATE_TYPES = ["message", "edited_message", "callback_query"]
"""The update types to request as `allowed_updates`. Without a list, Telegram keeps the bot's previous setting."""
_MEDIA_TYPES = {
    "photo": "image/jpeg",
    "voice": "audio/ogg",
    "voice_note": "audio/ogg",
    "audio": "audio/mpeg",
    "video": "video/mp4",
    "video_note": "video/mp4",
    "document": "application/octet-stream",
}
"""The default MIME type for each kind of attachment."""
_UNSUPPORTED = {"sticker": "stickers", "poll": "polls", "dice": "dice", "story": "stories", "checklist": "checklists"}
_SERVICE_MESSAGES = {
    "chat_background_set",
    "checklist_tasks_added",
    "checklist_tasks_done",
    "connected_website",
    "forum_topic_closed",
    "forum_topic_created",
    "forum_topic_edited",
    "forum_topic_reopened",
    "general_forum_topic_hidden",
    "general_forum_topic_unhidden",
    "message_auto_delete_timer_changed",
    "pinned_message",
    "proximity_alert_triggered",
    "write_access_allowed",
}
"""The fields that mark a service message, which is ignored because the user has not written it."""
_BOT_NAME = re.compile(r"\A(/\w+)@\w+")
_INVITATION = re.compile(r"\A/start (?=link-)")
"""Matches the "/start " that Telegram puts before the link code when a user opens an invitation."""


def parse_update(update: Json, bot_id: str) -> Incoming | None:
    """Return the message in an update, or None to ignore it."""
    press = update.get("callback_query")
    if press:
        question = press.get("message") or {}
        sender = _private_sender(press, question)
        if sender is None:
            return None
        press_id = f"{bot_id}.press.{update['update_id']}"
        return Incoming(press_id, sender, text=press.get("data", ""), details=_details_of(question))

    is_edit = "edited_message" in update
    message = update.get("message") or update.get("edited_message") or {}
    sender = _private_sender(message, message)
    if sender is None or _SERVICE_MESSAGES & message.keys():
        return None
    text = _text_of(message)
    if is_edit and not text:  # Every move of a live location is an edit, and so is every vote in a poll.
        return None

    shared = _shared_in(message)
    media = _media_of(message)
    is_forwarded = "forward_origin" in message
    has_content = bool(text or shared or media)
    if is_forwarded or "via_bot" in message:  # It is somebody else's text, so it must not count as a command or a code.
        shared = {"Forwarded": _with_author(message.get("forward_origin", {}), text)} | shared
        text = ""
    return Incoming(
        id=f"{bot_id}.{message['message_id']}",
        address=sender,
        text=_INVITATION.sub("", _BOT_NAME.sub(r"\1", text)),
        media=media + _quoted_media(message),
        details=_details_of(message),
        quoted=_quoted_in(message),
        shared=shared,
        is_edit=is_edit,
        unsupported="" if has_content else _unsupported_kind(message),
    )


def _private_sender(event: Json, message: Json) -> str | None:
    """Return who sent a message or pressed one of its buttons, or None unless that was in a private chat."""
    sender = event.get("from", {}).get("id")
    chat = message.get("chat", {}).get("id")
    is_private = sender is not None and chat == sender  # Only a private chat has its user's id.
    return str(sender) if is_private else None


def _details_of(message: Json) -> dict[str, str]:
    # A message outside a topic can have a `message_thread_id` too, and Telegram refuses to send to that one.
    return {TOPIC: str(message["message_thread_id"])} if message.get("is_topic_message") else {}


def _blocks_of(message: Json) -> list[Json]:
    blocks: list[Json] = message.get("rich_message", {}).get("blocks", [])
    return blocks


def _text_of(message: Json) -> str:
    text: str = message.get("text") or message.get("caption") or rich.text_of(_blocks_of(message))
    return text


def _media_of(message: Json) -> list[Media]:
    holders = [message, *rich.nodes_of(_blocks_of(message))]
    return [each for holder in holders for each in _files_in(holder)]


def _files_in(holder: Json) -> list[Media]:
    """Return the attachments of a message, or of one block of a rich message."""
    media = []
    for kind, default_type in _MEDIA_TYPES.items():
        file = holder.get(kind)
        if not file:
            continue
        if kind == "photo":  # A photo comes in several sizes, of which the last is the largest.
            file = file[-1]
        media.append(
            Media(
                source=file["file_id"],
                media_type=file.get("mime_type", default_type),
                filename=file.get("file_name", ""),
                size_bytes=file.get("file_size", 0),
            )
        )
    return media


def _original_of(message: Json) -> Json:
    """Return the message that is replied to. One in another chat or topic has no text, which is then in `quote`."""
    original: Json = message.get("reply_to_message") or message.get("external_reply", {})
    return original


def _quoted_media(message: Json) -> list[Media]:
    """Return the pictures and documents of the message that is replied to, which the history may no longer have."""
    media = _media_of(_original_of(message))
    # An app takes a recording for the user's own words, and this one may be a stranger's.
    return [each for each in media if not each.media_type.lower().startswith(("audio/", "video/"))]


def _shared_in(message: Json) -> dict[str, str]:
    shared = {}
    venue = message.get("venue", {})
    location = message.get("location") or venue.get("location")
    if location:
        position = f"latitude {location['latitude']}, longitude {location['longitude']}"
        label = "Live location, which will not be updated" if "live_period" in location else "Location"
        shared[label] = _join(", ", venue.get("title"), venue.get("address"), position)
    contact = message.get("contact")
    if contact:
        shared["Contact"] = _join("\n", _name_of(contact), contact.get("phone_number"), contact.get("vcard"))
    entities = message.get("entities") or message.get("caption_entities", [])
    hidden_urls = [each["url"] for each in entities if each["type"] == "text_link"]
    hidden_urls += [each["url"] for each in rich.nodes_of(_blocks_of(message)) if "url" in each]
    if hidden_urls:
        shared["Links in the text"] = " ".join(hidden_urls)
    return shared


def _with_author(origin: Json, text: str) -> str:
    author = origin.get("sender_user") or origin.get("sender_chat") or origin.get("chat") or {}
    name = origin.get("sender_user_name") or _name_of(author)
    return _join(": ", name, text)


def _quoted_in(message: Json) -> str:
    """Return the part that the user has selected, or else all of the message that they reply to."""
    if "quote" in message and "external_reply" not in message:
        return _text_of(message["quote"])
    original = _original_of(message)
    text = _with_author(original.get("origin", {}), _text_of(message.get("quote", original)))
    files = [f"(the file {each.filename or each.media_type})" for each in _media_of(original)]
    return _join("\n", text, *_shared_in(original).values(), *files)


def _unsupported_kind(message: Json) -> str:
    return next((name for field, name in _UNSUPPORTED.items() if field in message), "this kind of message")


def _name_of(party: Json) -> str:
    return _join(" ", party.get("title"), party.get("first_name"), party.get("last_name"))


def _join(separator: str, *parts: str | None) -> str:
    return separator.join(filter(None, parts))

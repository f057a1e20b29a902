"""A local Telegram Bot API and a local Twilio API, which refuse what the real ones refuse.

with BotApi() as telegram:
    channel = Telegram(token=BOT_TOKEN, secret=BOT_SECRET, url=gateway_url, api_url=telegram.url)
    ...                                  # Asking for a link code registers the webhook.
    telegram.post(telegram.message(7, code))
    assert telegram.next(7).text == "This address is now linked to ann."
"""

from __future__ import annotations

import base64
import itertools
import json
import queue
import re
import threading
from collections import defaultdict, deque
from collections.abc import Callable
from contextlib import suppress
from email import message_from_bytes, policy
from typing import Any, NamedTuple
from urllib.error import HTTPError
from urllib.parse import parse_qsl, urlsplit
from urllib.request import Request, urlopen

from tests.support.webhooks import TWILIO_TOKEN, Signed, twilio_request
from tools.dev.stand_in import QuietHandler, StandInServer

BOT_TOKEN, BOT_SECRET = "4242:bot-token-0123456789", "webhook-secret-0123456789"
ACCOUNT_SID, NUMBER = "AC" + "0" * 32, "+15550000000"
Answer = tuple[int, Any]
"""A status, and bytes or a JSON value."""
_BAD_GATEWAY = 502, b"<html>Bad Gateway</html>"
_ENTITY_TYPES = {"bold", "italic", "underline", "strikethrough", "spoiler", "blockquote", "code", "pre", "text_link"}


class Sent(NamedTuple):
    """A message that the provider has accepted."""

    method: str
    text: str = ""
    buttons: tuple[str, ...] = ()
    """What each one sends back."""
    file: bytes = b""
    topic: int = 0


class Queued(NamedTuple):
    """An SMS that Twilio has accepted, and may yet fail to deliver."""

    sid: str
    address: str
    callback_url: str

    def callback(self, status: str, error_code: int = 0) -> Signed:
        """Return Twilio's report of a new status. It neither sends nor signs the URL's fragment."""
        assert self.callback_url, "the sender has asked for no status callback"
        fields = {"MessageSid": self.sid, "SmsSid": self.sid, "MessageStatus": status, "SmsStatus": status}
        if error_code:
            fields["ErrorCode"] = str(error_code)
        url = self.callback_url.partition("#")[0]
        return twilio_request(url, From=NUMBER, To=self.address, ApiVersion="2010-04-01", **fields)


class Provider(StandInServer):
    """Records what is sent to each address, and fails when told to."""

    def __init__(self) -> None:
        self.failures: dict[str, deque[int]] = defaultdict(deque)
        """By address, the statuses of the next tries to send. 0 drops the connection."""
        self.down: set[str] = set()
        """The addresses for which every try fails with 502."""
        self.tries: dict[str, int] = defaultdict(int)
        self.files: dict[str, bytes] = {}
        self._sent: dict[str, queue.Queue[Sent]] = {}
        provider = self

        class Handler(QuietHandler):
            def do_POST(self) -> None:
                url, body = urlsplit(self.path), self.rfile.read(int(self.headers.get("Content-Length", 0)))
                fields: dict[str, Any] = dict(parse_qsl(url.query))
                if (kind := self.headers.get("Content-Type", "")).startswith("multipart/"):
                    form = message_from_bytes(f"Content-Type: {kind}\r\n\r\n".encode() + body, policy=policy.HTTP)
                    for part in form.iter_parts():
                        name = str(part.get_param("name", header="content-disposition"))
                        fields[name] = part.get_payload(decode=True) if part.get_filename() else part.get_payload()
                else:
                    fields |= json.loads(body) if "json" in kind else dict(parse_qsl(body.decode()))
                status, answer = provider._serve(url.path, fields, self.headers.get("Authorization", ""))
                if not status:
                    return
                with suppress(ConnectionError):  # A poller may have gone.
                    self.send_response(status)
                    self.end_headers()
                    self.wfile.write(answer if isinstance(answer, bytes) else json.dumps(answer).encode())

            do_GET = do_POST

        super().__init__(Handler)

    def inbox(self, address: object) -> queue.Queue[Sent]:
        """Return what an address has received and the test has not taken."""
        return self._sent.setdefault(str(address), queue.Queue())

    def next(self, address: object, timeout_s: float = 30) -> Sent:
        """Wait for the next message to an address."""
        return self.inbox(address).get(timeout=timeout_s)

    def _accept(self, address: str, sent: Sent) -> int:
        """Record a message unless this try must fail. Return the status."""
        self.tries[address] += 1
        status = 502 if address in self.down else self.failures[address].popleft() if self.failures[address] else 200
        if status == 200:
            self.inbox(address).put(sent)
        return status

    def _serve(self, path: str, fields: dict[str, Any], authorization: str) -> Answer:
        raise NotImplementedError


def post(url: str, body: bytes, headers: dict[str, str]) -> tuple[int, bytes]:
    """Call a webhook, and return the response's status and body."""
    try:
        with urlopen(Request(url, body, headers), timeout=30) as response:
            return response.status, response.read()
    except HTTPError as error:
        with error:
            return error.code, error.read()


class BotApi(Provider):
    """One bot, whose token is BOT_TOKEN."""

    def __init__(self) -> None:
        super().__init__()
        self.webhook_url = self.webhook_secret = ""
        self.previews: list[str] = []
        """The links that Telegram would have fetched."""
        self.typing: dict[str, int] = defaultdict(int)
        """By address, how often the indicator was shown."""
        self.typing_topic = 0
        """Where it was last shown."""
        self.deleted_topics: set[int] = set()
        self.forbidden: dict[str, str] = {}
        """By address, why nothing may be sent there, such as "bot was blocked by the user"."""
        self.entities: dict[str, list[tuple[str, str]]] = defaultdict(list)
        """By address, the type and the text of each valid formatted range."""
        self.with_buttons: dict[tuple[str, int], str] = {}
        """By address and id, the text of each message that shows buttons."""
        self.unconfirmed: list[dict[str, Any]] = []
        """The updates that wait for a poller."""
        self.refuses_confirmations = False
        self.poll_count = 0
        self.answered_presses: list[str] = []
        self._polling = threading.Condition()
        self._ids = itertools.count(1)

    def __exit__(self, *_: object) -> None:
        self.get_updates({})  # End an open poll.
        super().__exit__()

    def message(self, sender: int, text: str = "", **fields: Any) -> dict[str, Any]:
        """Return the update for a private message. `fields` are added to the message, or replace its own."""
        number, user = next(self._ids), {"id": sender, "is_bot": False, "first_name": "Ann"}
        message = {"message_id": number, "date": 1, "from": user, "chat": {"id": sender, "type": "private"}}
        return {"update_id": number, "message": message | ({"text": text} if text else {}) | fields}

    def press(self, sender: int, data: str, **fields: Any) -> dict[str, Any]:
        """Return the update for the press of a button under a message with these fields."""
        update = self.message(sender, "A question", **fields)
        message = update.pop("message")
        press = {"id": str(update["update_id"]), "from": message["from"], "chat_instance": "1", "data": data}
        return update | {"callback_query": press | {"message": message | {"from": {"id": 4242, "is_bot": True}}}}

    def edit(self, update: dict[str, Any], **fields: Any) -> dict[str, Any]:
        """Return the update that changes some fields of an earlier update's message."""
        message = update["message"]
        return {"update_id": next(self._ids), "edited_message": message | {"edit_date": message["date"]} | fields}

    def file(self, content: bytes, **fields: Any) -> dict[str, Any]:
        """Store a file, and return it as in a message's `voice` or `document`."""
        self.files[name := f"f{next(self._ids)}"] = content
        return {"file_id": name, "file_unique_id": name, **fields}

    def post(self, update: dict[str, Any]) -> int:
        """Deliver an update to the registered webhook, and return the status. Without one, keep it for a poller."""
        if not self.webhook_url:
            with self._polling:
                self.unconfirmed.append(update)
                self._polling.notify_all()
            return 200
        headers = {"X-Telegram-Bot-Api-Secret-Token": self.webhook_secret, "Content-Type": "application/json"}
        return post(self.webhook_url, json.dumps(update).encode(), headers)[0]

    def _serve(self, path: str, fields: dict[str, Any], authorization: str) -> Answer:
        prefix, _, method = path.rpartition("/")
        result: Any = True
        if prefix == f"/file/bot{BOT_TOKEN}":
            return 200, self.files[method]
        if prefix != f"/bot{BOT_TOKEN}":
            return self._error(401, "Unauthorized")
        if method == "getMe":
            result = {"id": 4242, "is_bot": True, "first_name": "Bot", "username": "test_bot"}
        elif method == "setWebhook":
            self.webhook_url, self.webhook_secret = fields["url"], fields["secret_token"]
        elif method == "deleteWebhook":
            self.webhook_url = ""
        elif method == "getUpdates":
            return self.get_updates(fields)
        elif method == "answerCallbackQuery":
            self.answered_presses.append(fields["callback_query_id"])
        elif method == "sendChatAction":
            if str(fields["chat_id"]) in self.down:
                return _BAD_GATEWAY
            if fields["action"] != "typing":
                return self._error(400, "Bad Request: wrong parameter action in request")
            self.typing[str(fields["chat_id"])] += 1
            self.typing_topic = int(fields.get("message_thread_id", 0))
        elif method == "editMessageReplyMarkup":
            if str(fields["chat_id"]) in self.down:
                return _BAD_GATEWAY
            if not self.with_buttons.pop((str(fields["chat_id"]), fields["message_id"]), None):
                return self._error(400, "Bad Request: message to edit not found")
        elif method == "getFile":
            name = fields["file_id"]
            if name not in self.files or len(self.files[name]) > 20 << 20:
                return self._error(400, "Bad Request: file is too big")
            result = {"file_id": name, "file_unique_id": name, "file_path": name}
        elif method in ("sendMessage", "sendVoice", "sendPhoto", "sendDocument"):
            return self._send(method, fields)
        else:
            return self._error(404, "Not Found")
        return 200, {"ok": True, "result": result}

    def get_updates(self, fields: dict[str, Any]) -> Answer:
        """Answer a long poll. It ends any earlier one with a conflict."""
        with self._polling:
            self.poll_count += 1
            number = self.poll_count
            self._polling.notify_all()
            if self.webhook_url:
                return self._error(409, "Conflict: can't use getUpdates method while webhook is active")
            offset = fields.get("offset", 0)
            if offset and self.refuses_confirmations:
                return _BAD_GATEWAY
            self.unconfirmed = [each for each in self.unconfirmed if each["update_id"] >= offset]
            self._polling.wait_for(lambda: self.unconfirmed or self.poll_count != number, fields.get("timeout", 0))
            if self.poll_count != number:
                return self._error(409, "Conflict: terminated by other getUpdates request")
            return 200, {"ok": True, "result": self.unconfirmed[: fields.get("limit", 100)]}

    def _send(self, method: str, fields: dict[str, Any]) -> Answer:
        address = str(fields["chat_id"])
        text = fields.get("text", "")
        file = fields.get(method.removeprefix("send").lower(), b"")
        rows = fields.get("reply_markup", {}).get("inline_keyboard", [])
        buttons = tuple(each["callback_data"] for row in rows for each in row)
        entities = fields.get("entities", [])
        topic = int(fields.get("message_thread_id", 0))
        if address in self.forbidden:
            self.tries[address] += 1
            return self._error(403, f"Forbidden: {self.forbidden[address]}")

        problem = _text_problem(text, entities) if method == "sendMessage" else _file_problem(method, file, fields)
        if any(not 0 < len(each.encode()) <= 64 for each in buttons):
            problem = "BUTTON_DATA_INVALID"
        if "parse_mode" in fields:
            problem = "can't parse entities: this server takes only a list of entities"
        if topic in self.deleted_topics:
            problem = "message thread not found"
        if problem:
            return self._error(400, f"Bad Request: {problem}")

        entities = _without_links_over_code(entities)[:100]  # Telegram drops the others without an error.
        if not fields.get("link_preview_options", {}).get("is_disabled"):
            self.previews += re.findall(r"https?://\S+", text) + [each["url"] for each in entities if "url" in each]
        self.entities[address] += [(each["type"], _covered(text, each)) for each in entities]
        status = self._accept(address, Sent(method, text, buttons, file, topic))
        if status != 200:
            return _BAD_GATEWAY if status == 502 else self._error(status, "Failed")
        message_id = next(self._ids)
        message = {"message_id": message_id, "date": 1, "chat": {"id": int(address), "type": "private"}}
        if buttons:
            self.with_buttons[address, message_id] = text
        return 200, {"ok": True, "result": message}

    def _error(self, status: int, description: str) -> Answer:
        parameters = {"parameters": {"retry_after": 1}} if status == 429 else {}
        return status, {"ok": False, "error_code": status, "description": description, **parameters}


def _units(text: str) -> int:
    return len(text.encode("utf-16-le")) // 2


def _covered(text: str, entity: dict[str, Any]) -> str:
    """Return an entity's text. Raises UnicodeDecodeError if it starts or ends within a character."""
    start = 2 * entity["offset"]
    return text.encode("utf-16-le")[start : start + 2 * entity["length"]].decode("utf-16-le")


def _without_links_over_code(entities: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Keep only the code of a link and code that overlap, as Telegram does."""

    def units(entity: dict[str, Any]) -> range:
        return range(entity["offset"], entity["offset"] + entity["length"])

    code = {unit for each in entities if each["type"] == "code" for unit in units(each)}
    return [each for each in entities if each["type"] != "text_link" or code.isdisjoint(units(each))]


def _text_problem(text: str, entities: list[dict[str, Any]]) -> str:
    if not text.strip():
        return "message text is empty"
    if _units(text) > 4_096:
        return "message is too long"
    for entity in entities:
        if entity["type"] not in _ENTITY_TYPES:
            return "can't parse MessageEntity: Unsupported type specified"
        if entity["offset"] < 0 or entity["length"] <= 0 or entity["offset"] + entity["length"] > _units(text):
            return "entity ends after the end of the text"
        try:
            _covered(text, entity)
        except UnicodeDecodeError:
            return "entity begins or ends in a middle of a UTF-16 symbol"
        if entity["type"] == "text_link" and not re.match(r"https?://[^/.]+\.[^/]", entity["url"]):
            return f"entity URL '{entity['url']}' is invalid: Wrong HTTP URL"
    return ""


def _file_problem(method: str, file: bytes, fields: dict[str, Any]) -> str:
    if not file:
        return "file must be non-empty"
    if _units(fields.get("caption", "")) > 1_024:
        return "message caption is too long"
    if method == "sendPhoto" and len(file) > 10 << 20:
        return "file is too big for a photo"
    return ""


class TwilioApi(Provider):
    """One account, with ACCOUNT_SID, TWILIO_TOKEN and NUMBER."""

    _MESSAGES = f"/2010-04-01/Accounts/{ACCOUNT_SID}/Messages"

    def __init__(self) -> None:
        super().__init__()
        self.queued: list[Queued] = []
        self.refuses_callbacks = False
        """Whether it finds every callback's URL invalid, as it does if the host has an underscore."""
        self.before_response: Callable[[Queued], object] = lambda _: None
        """Called once a message is queued, because its callbacks can overtake the response."""
        self._misses: dict[str, int] = {}
        self._numbers = itertools.count(1)

    def file(self, content: bytes, *, misses: int = 0) -> str:
        """Store a file, and return its URL. The first `misses` requests get 404, as for a file that is very new."""
        self.files[path := f"{self._MESSAGES}/MM1/Media/ME{len(self.files)}"] = content
        self._misses[path] = misses
        return self.url + path

    def _serve(self, path: str, fields: dict[str, Any], authorization: str) -> Answer:
        if authorization != "Basic " + base64.b64encode(f"{ACCOUNT_SID}:{TWILIO_TOKEN}".encode()).decode():
            return 401, {"code": 20003, "message": "Authenticate", "status": 401}
        if self._misses.get(path):
            self._misses[path] -= 1
        elif path in self.files:
            return 200, self.files[path]
        if path != f"{self._MESSAGES}.json":
            return 404, {"code": 20404, "message": "Not found", "status": 404}
        if self.refuses_callbacks and "StatusCallback" in fields:
            return 400, {"code": 21609, "message": "The StatusCallback URL is not a valid URL", "status": 400}
        is_valid = fields["From"] == NUMBER and 0 < len(fields["Body"]) <= 1600
        if (status := self._accept(fields["To"], Sent("sms", fields["Body"])) if is_valid else 400) != 200:
            return status, {"code": 21610 if status == 400 else 20000 + status, "message": "Failed", "status": status}
        queued = Queued(f"SM{next(self._numbers):032x}", fields["To"], fields.get("StatusCallback", ""))
        self.queued.append(queued)
        self.before_response(queued)
        return 201, {"sid": queued.sid, "status": "queued"}

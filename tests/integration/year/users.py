"""The users: what they say on Telegram, and what they expect in return."""

from __future__ import annotations

import queue
import random
from collections import Counter
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import Any

from coordinator.api.records import ThreadEvent
from coordinator.common.config.sdk import LlmSettings
from tests.integration.year.provider import LONG_REQUEST, Prompt, answer_to, tag_of, tool_request
from tests.integration.year.site import Site
from tests.support.waiting import WAIT_S, wait_until

AT_ONCE = 24
"""How many users are in a conversation at the same time."""
THREAD = "telegram"
DAILY_REMINDER = "Take the pills"
PROMPT_TOKENS_MAX = 1.5 * LlmSettings().history_tokens_max
"""Beside the history, a prompt has the tools, and the turns that pass while a summary is written."""


@dataclass
class User:
    """One person, and all that the cluster should know of them."""

    id: str
    address: int
    mark: str
    """Is in all that they write. Someone who returns after an erasure has a new one."""
    messages: list[str] = field(default_factory=list)
    received: list[str] = field(default_factory=list)
    """The answers and the reminders."""
    facts: list[str] = field(default_factory=list)
    reminders: dict[str, datetime] = field(default_factory=dict)
    """The single reminders that are still to come, by their text."""
    has_daily_reminder: bool = False


def for_each(users: Iterable[User], action: Callable[[User], object]) -> None:
    """Do something for several users at once."""
    with ThreadPoolExecutor(AT_ONCE) as pool:
        list(pool.map(action, users))


class Conversations:
    """Talks for the users. Each method checks what comes back."""

    def __init__(self, site: Site) -> None:
        self._site = site
        self.prompt_tokens_max = 0

    def sign_up(self, user: User) -> None:
        """Link a Telegram account."""
        link = self._site.client.tasks.submit("channels.telegram.link", user=user.id).result()
        self._post(user, f"/start {link['code']}")
        user.received.append(self._next(user))
        assert user.received == [f"This address is now linked to {user.id}."]

    def say(self, user: User, text: str) -> Prompt:
        """Send a message. The model must see the whole conversation and the notes, and its answer must come next."""
        number = len(user.messages) + 1
        tag = tag_of(user.mark, number)
        message = f"{tag}\n{text}"
        self._post(user, message)
        answer = self._next(user)
        assert answer == answer_to(user.mark, number, is_long=LONG_REQUEST in text), (tag, answer)
        user.messages.append(message)
        user.received.append(answer)

        prompt = self._site.provider.prompts.pop(tag)
        assert prompt.marks == {user.mark}, (tag, prompt)
        assert prompt.known_count == number, (tag, prompt)
        assert all(prompt.notes.count(fact) == 1 for fact in user.facts), (tag, user.facts, prompt)
        assert prompt.tokens < PROMPT_TOKENS_MAX, (tag, prompt)
        self.prompt_tokens_max = max(self.prompt_tokens_max, prompt.tokens)
        return prompt

    def chat(self, user: User) -> None:
        """Tell a fact, ask for a reminder, or ask what is planned."""
        choice = random.Random(tag_of(user.mark, len(user.messages)))
        if not user.facts:
            self.tell_fact(user)
        else:
            choice.choice([self.tell_fact, self.ask_for_reminder, self.check_plans])(user)

    def chat_at_length(self, user: User) -> None:
        """Add about 1,800 tokens to the thread."""
        self.say(user, f"{LONG_REQUEST} {'Here is more. ' * 270}Thanks.")

    def tell_fact(self, user: User) -> None:
        """Add a line to the notes."""
        fact = f"Fact {len(user.facts)} about {user.mark}."
        assert self.say(user, tool_request("remember", fact=fact)).tool_result == "Remembered."
        user.facts.append(fact)

    def ask_for_reminder(self, user: User) -> None:
        """Ask for one reminder, up to four months ahead. It is due in the middle of a jump of the clock."""
        text = f"Errand {len(user.messages)} of {user.mark}"
        delay = timedelta(weeks=1 + 4 * random.Random(text).randrange(5))
        prompt = self.say(user, tool_request("remind", text=text, in_minutes=delay / timedelta(minutes=1)))
        assert prompt.tool_result.endswith(text), prompt
        user.reminders[text] = datetime.now(UTC) + delay

    def ask_for_daily_reminder(self, user: User) -> None:
        """Ask for a reminder in the early evening of UTC, which every jump of the clock passes."""
        self.say(user, tool_request("set_clock", timezone="America/New_York"))
        prompt = self.say(user, tool_request("remind", text=DAILY_REMINDER, cron="0 13 * * *"))
        assert prompt.tool_result.endswith(DAILY_REMINDER), prompt
        user.has_daily_reminder = True

    def check_plans(self, user: User) -> None:
        """Ask for the list of reminders."""
        lines = self.say(user, tool_request("list_plans")).tool_result.splitlines()
        listed = [line.partition("): ")[2] for line in lines if line != "None."]
        expected = [*user.reminders, *([DAILY_REMINDER] if user.has_daily_reminder else [])]
        assert sorted(listed) == sorted(expected), (user.id, lines, expected)

    def expect_reminders(self, user: User) -> None:
        """Receive each reminder that the last jump of the clock has passed. A daily one comes only once."""
        now = datetime.now(UTC)
        due = [text for text, at in user.reminders.items() if at <= now]
        for text in due:
            del user.reminders[text]
        if user.has_daily_reminder:
            due.append(DAILY_REMINDER)
        received = [self._next(user) for _ in due]
        assert Counter(received) == Counter(f"Reminder: {text}" for text in due), (user.id, received, due)
        user.received += received

    def expect_silence(self, user: User) -> None:
        """Check that nothing else has come, such as a second answer."""
        inbox = self._site.bot.inbox(user.address)
        assert inbox.empty(), (user.id, inbox.get())

    def check_transcript(self, user: User, *, stored_as: str = "") -> None:
        """Compare the stored thread with all that the user has written and received."""
        events: list[ThreadEvent] = []
        while True:
            after = events[-1].position if events else 0
            page = self._site.client.threads.read(THREAD, user=stored_as or user.id, after=after).events
            if not page:
                break
            events += page
        written = [each.text for each in events if each.type == "user"]
        received = [each.text for each in events if each.type in ("assistant", "notice") and each.text]
        assert written == user.messages, (user.id, written, user.messages)
        assert received == user.received, (user.id, received, user.received)

    def _post(self, user: User, text: str) -> None:
        """Deliver a message as Telegram does, which tries again while the gateway is down."""
        self._deliver(user, self._site.bot.message(user.address, text))

    def _deliver(self, user: User, update: dict[str, Any]) -> None:
        def is_accepted() -> bool:
            try:
                return self._site.bot.post(update) == 200
            except OSError:
                return False

        wait_until(is_accepted, f"the gateway accepts a message of {user.id}")

    def _next(self, user: User) -> str:
        """Return the next text. Approve the daily reminder, if the assistant asks about it."""
        try:
            sent = self._site.bot.next(user.address, timeout_s=2 * WAIT_S)
            if sent.buttons and sent.text.endswith(DAILY_REMINDER):
                self._deliver(user, self._site.bot.press(user.address, sent.buttons[0]))
                return self._next(user)
            return sent.text
        except queue.Empty:
            tasks = self._site.client.tasks.list(user=user.id, limit=10).tasks
            states = [(task.name, task.state) for task in tasks]
            raise AssertionError(f"{user.id} got no message; the latest tasks are {states}") from None

"""The people. Each has one conversation, through the proxy's HTTPS address, and notes what they see."""

from __future__ import annotations

import asyncio
import re
import time
from abc import ABC, abstractmethod
from contextlib import suppress
from typing import NamedTuple

from playwright.async_api import Browser, Page, Response

from tests.integration.together.diary import Diary
from tests.integration.together.model import ANSWER, ENDING
from tests.integration.together.site import Site
from tests.integration.year.provider import tag_of, tool_request
from tests.support.waiting import WAIT_S
from tools.dev.telephone import HUNG_UP, PUBLIC_URL, Caller, Network
from worker_agent.channels.phone.tasks import PIN_IS_SET, RECONNECTED
from worker_agent.tasks.gateway.calls.dialogue import ONE_MOMENT, STARTING_AGAIN, STILL_WORKING

PATIENCE_S = 2 * WAIT_S
POLL_S = 0.5
PIN = "481516"


class Answer(NamedTuple):
    """A whole answer that somebody has seen."""

    text: str
    phase: str
    """The one in which they asked."""
    waited_s: float


class Person(ABC):
    """One conversation. A user may have several, which then share their notes and their bill."""

    thread: str

    def __init__(self, site: Site, diary: Diary, user: str) -> None:
        self.user = user
        self.mark = f"{user}-{self.thread}"
        self.messages: list[str] = []
        self.answers: list[Answer] = []
        self.facts: list[str] = []
        self.has_given_up = False
        self._site = site
        self._diary = diary

    @abstractmethod
    async def sign_up(self) -> None:
        """Get access, as the assistant's guide says."""

    @abstractmethod
    async def _send(self, message: str) -> None: ...

    @abstractmethod
    async def _receive(self) -> str:
        """Return the answer to the latest message."""

    @abstractmethod
    async def leave(self) -> None:
        """Check that nothing else has come, such as a second answer."""

    async def chat(self) -> None:
        """Send a message and await its answer. Every other one has the assistant remember a fact, in a transaction."""
        if len(self.messages) % 2:
            await self.exchange("How are you?")
            return
        fact = f"Fact {len(self.facts)} of {self.mark}."
        self.facts.append(fact)
        await self.exchange(tool_request("remember", fact=fact))

    async def exchange(self, text: str) -> None:
        """Send a message and await its answer."""
        sent_s = time.monotonic()
        await self.write(text)
        await self.await_answer(since_s=sent_s)

    async def write(self, text: str) -> None:
        """Send a message."""
        message = f"{tag_of(self.mark, len(self.messages) + 1)}\n{text}"
        self.messages.append(message)
        await self._send(message)

    async def await_answer(self, *, since_s: float) -> None:
        """Check the answer to the latest message, whose turn has started or resumed after `since_s`."""
        phase = self._diary.phase
        number = len(self.messages)
        tag = tag_of(self.mark, number)
        try:
            text = await asyncio.wait_for(self._receive(), PATIENCE_S)
        except TimeoutError:
            text = "nothing"
        answer = ANSWER.fullmatch(text)
        if not answer or answer["mark"] != self.mark or int(answer["number"]) != number:
            self._diary.find(f"{tag} was answered with {text!r}")
            self.has_given_up = True
            return
        self.answers.append(Answer(text, phase=phase, waited_s=time.monotonic() - since_s))

        releases = self._diary.releases_since(since_s)
        if answer["release"] not in releases:
            self._diary.find(f"{tag} was answered by {answer['release']} instead of {sorted(releases)}")
        prompt = self._site.model.prompts[tag]
        self._diary.expect(f"the conversations in the prompt of {tag}", found=prompt.marks, expected={self.mark})
        self._diary.expect(f"the messages in the prompt of {tag}", found=prompt.known_count, expected=number)

    async def _clusterctl(self, command: str) -> str:
        return await asyncio.to_thread(self._site.clusterctl, *command.split())

    async def _link_code(self) -> str:
        task_name = f"channels.{self.thread}.link"
        task = await asyncio.to_thread(lambda: self._site.client.tasks.submit(task_name, user=self.user))
        link = await asyncio.to_thread(task.result, WAIT_S)
        return str(link["code"])


class InBrowser(Person):
    """Has the chat page open, and never reloads it."""

    thread = "main"
    _page: Page

    def __init__(self, site: Site, diary: Diary, user: str, *, browser: Browser) -> None:
        super().__init__(site, diary, user)
        self._browser = browser

    async def sign_up(self) -> None:
        printed = await self._clusterctl(f"threads link --user {self.user} --url {PUBLIC_URL}")
        self._page = await self._browser.new_page(reduced_motion="reduce")
        self._page.set_default_timeout(PATIENCE_S * 1_000)
        self._page.on("pageerror", lambda error: self._diary.find(f"the page of {self.user} has thrown {error}"))
        self._page.on("response", self._check_response)
        await self._page.goto(re.findall(r"https://\S+", printed)[0])

    def _check_response(self, response: Response) -> None:
        if response.status >= 500:
            self._diary.report_disruption(f"the page of {self.user} got status {response.status} for {response.url}")

    async def _send(self, message: str) -> None:
        await self._page.get_by_role("textbox", name="Message").fill(message)
        await self._page.keyboard.press("Enter")

    async def _receive(self) -> str:
        while True:
            failures = await self._page.locator(".failure").all_inner_texts()
            if failures:
                return failures[0]
            replies = await self._replies()
            new = replies[len(self.answers) :]
            if new and ANSWER.fullmatch(new[0]):
                return new[0]
            await asyncio.sleep(POLL_S)

    async def _replies(self) -> list[str]:
        texts = await self._page.get_by_role("group", name="Assistant").all_inner_texts()
        return [text.strip() for text in texts]

    async def await_question(self) -> None:
        """Wait until an approval is shown."""
        await self._page.get_by_role("group", name="Approval").wait_for()

    async def approve(self) -> None:
        """Press its button."""
        await self._page.get_by_role("button", name="Approve", exact=True).click()

    async def leave(self) -> None:
        answers = [each.text for each in self.answers]
        self._diary.expect(f"the replies on the page of {self.user}", found=await self._replies(), expected=answers)


class OnTelegram(Person):
    """Writes to the bot, whose webhook is the proxy."""

    thread = "telegram"

    def __init__(self, site: Site, diary: Diary, user: str, *, address: int) -> None:
        super().__init__(site, diary, user)
        self._address = address
        self._inbox = site.bot.inbox(address)
        self._yes_button = ""

    async def sign_up(self) -> None:
        await self._send(f"/start {await self._link_code()}")
        assert await asyncio.wait_for(self._receive(), PATIENCE_S) == f"This address is now linked to {self.user}."

    async def _send(self, message: str) -> None:
        await self._deliver(self._site.bot.message(self._address, message))

    async def _deliver(self, update: dict[str, object]) -> None:
        """Try until the update is accepted, as Telegram does."""
        async with asyncio.timeout(PATIENCE_S):
            while True:
                try:
                    status = await asyncio.to_thread(self._site.bot.post, update)
                except OSError as error:
                    self._diary.report_disruption(f"Telegram's webhook has failed with {error!r}")
                else:
                    if status == 200:
                        return
                    self._diary.report_disruption(f"Telegram's webhook has returned status {status}")
                await asyncio.sleep(1)

    async def _receive(self) -> str:
        while self._inbox.empty():  # noqa: ASYNC110 (another thread fills it)
            await asyncio.sleep(POLL_S)
        sent = self._inbox.get()
        if sent.buttons:
            self._yes_button = sent.buttons[0]
        if self.answers and sent.text == self.answers[-1].text:
            # Telegram has no idempotency keys, so a machine that is lost just after sending causes a repetition.
            self._diary.report_disruption(f"{self.mark} got an answer twice")
            return await self._receive()
        return sent.text

    async def await_question(self) -> None:
        """Wait for a message with buttons."""
        question = await asyncio.wait_for(self._receive(), PATIENCE_S)
        assert self._yes_button, question

    async def approve(self) -> None:
        """Press its button."""
        await self._deliver(self._site.bot.press(self._address, self._yes_button))

    async def leave(self) -> None:
        self._diary.expect(f"further messages to {self.mark}", found=list(self._inbox.queue), expected=[])


class OnPhone(Person):
    """Stays in one call from the start to the end."""

    thread = "phone"

    def __init__(self, site: Site, diary: Diary, user: str, *, number: str, network: Network) -> None:
        super().__init__(site, diary, user)
        self.number = number
        self._network = network
        self._caller = Caller(site.exchange, number, self._post, network, timeout_s=2 * PATIENCE_S)

    async def _post(self, path: str, body: bytes, headers: dict[str, str]) -> tuple[int, str]:
        status, text = await self._network.post(path, body, headers)
        if status >= 300:
            self._diary.report_disruption(f"Twilio's webhook has returned status {status}: {text}")
        return status, text

    async def sign_up(self) -> None:
        await self._caller.link(await self._link_code(), PIN)
        assert await self._caller.hear() == PIN_IS_SET

    async def _send(self, message: str) -> None:
        with suppress(AssertionError, ConnectionError):  # Twilio is reconnecting, so nobody hears it.
            await self._caller.say(message)

    async def _receive(self) -> str:
        said = ""
        was_interrupted = False
        while True:
            heard = await self._caller.hear()
            if heard == HUNG_UP:
                return heard
            if heard.strip() in (RECONNECTED, STARTING_AGAIN):
                self._diary.report_disruption(f"{self.mark} has heard {heard!r}")
                was_interrupted = True
                said = ""
                await self._repeat_if_lost()
            elif heard.strip() not in (ONE_MOMENT, STILL_WORKING):  # These may come in the middle of an answer.
                said = " ".join(f"{said} {heard}".split())
            if said.endswith(ENDING):
                is_repetition = was_interrupted and self.answers and said == self.answers[-1].text
                if not is_repetition:
                    return said
                said = ""

    async def _repeat_if_lost(self) -> None:
        """A person would notice the silence. Reading the thread needs no timer."""
        events = await asyncio.to_thread(self._site.read_thread, self.thread, user=self.user)
        if not any(event.text == self.messages[-1] for event in events):
            await self._send(self.messages[-1])

    async def leave(self) -> None:
        self._diary.expect(f"further utterances to {self.mark}", found=self._caller.unheard_count, expected=0)
        await self._caller.hang_up()

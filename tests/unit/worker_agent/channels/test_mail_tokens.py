"""Mail whose signature does not cover To, and the list of refused mail."""

import json
import re
from contextlib import nullcontext
from email import utils
from email.header import Header

import pytest

from tests.support.servers.dkim_keys import ASSISTANT, KeyServer, compose, from_outlook, resolver, sign
from tests.unit.worker_agent.channels.test_mail import parse
from worker_agent import App, Context
from worker_agent.channels import Email, mail_signature
from worker_agent.channels.mailbox import Mail
from worker_agent.runtime.parsing import dkim_program
from worker_agent.testing import AppTester

ANN = "ann@example.com"
POLL = "channels.email.poll"
DAY_S = 86_400
RULE = "_" * 32


async def chat(ctx: Context, message: str) -> str:
    if message == "buy":
        return f"bought: {await ctx.wait_for('ok', senders='user', prompt='Buy it?')}"
    return f"echo: {message}"


class Account:
    """The assistant's mailbox, in memory, and the app that reads it."""

    address = ASSISTANT

    def __init__(self, keys):
        self.received = []
        self.sent = []
        app = App()
        app.channel(Email(self, poll_s=30 * DAY_S, resolver=resolver(keys.port)), task=app.task(chat, serial="thread"))
        self.tester = AppTester(app)

    def inbox(self):
        return nullcontext(self)

    def search(self, cursor, count_max):
        mail_ids = [str(each) for each in range(int(cursor or 0) + 1, len(self.received) + 1)][:count_max]
        return mail_ids, mail_ids[-1] if mail_ids else cursor

    def read(self, mail_id, bytes_max):
        return self.received[int(mail_id) - 1][:bytes_max] if mail_id else b""

    def send(self, *, subject, text, **_):
        self.sent.append(Mail(subject=subject, text=text))

    async def deliver(self, *mails):
        """Return the replies to some mails."""
        self.sent.clear()
        self.received += mails
        await self.tester.run(POLL, user=POLL)
        await self.tester.advance(1)
        return list(self.sent)

    async def code(self):
        invitation = await self.tester.run("channels.email.link", user="ann")
        return invitation["code"]

    async def link_outlook(self):
        """Return the token, in its brackets."""
        (reply,) = await self.deliver(from_outlook(ANN, await self.code(), Subject="Hello"))
        return reply.subject.removeprefix("Re: Hello ")

    def said(self):
        return [each.text for each in self.tester.transcript("email", user="ann") if each.type == "user"]

    async def refusals(self):
        return await self.tester.run("channels.email.refusals", user=POLL)


@pytest.fixture
async def account(monkeypatch):
    monkeypatch.setattr(mail_signature, "_is_valid", dkim_program.is_valid)  # Without their processes.
    monkeypatch.setattr(Mail, "parse", staticmethod(parse))
    with KeyServer() as keys:
        account = Account(keys)
        async with account.tester:
            yield account


async def test_an_outlook_user_just_replies(account):
    """The token and the prefixes do not pile up, and the thread never has the token."""
    token = await account.link_outlook()
    subject = Header(f"AW: Re: {'Grüße ' * 9}{token}", "utf-8").encode()
    history = f"{RULE}\nVon: Helper\nBetreff: Re: Hello {token}\n\nLinked."
    (reply,) = await account.deliver(from_outlook(ANN, f"Tee?\n{history}", Subject=subject))
    assert reply.subject == f"Re: {'Grüße ' * 9}{token}"
    assert reply.text.startswith("echo: Tee?\n[In reply to")

    file = (b"x", f"Re Hello {token}.msg")
    (reply,) = await account.deliver(from_outlook(ANN, "Look", file, Subject=f"{token} {'a' * 300}"))
    assert reply.subject.endswith(f"a {token}")
    assert len(reply.subject) < 240  # Outlook cuts a subject at 255 characters.
    assert token.strip("[]") not in repr(account.tester.transcript("email", user="ann"))


async def test_a_provider_that_signs_to_sees_no_token(account):
    """A changed subject would break Gmail's threading."""
    (linked,) = await account.deliver(sign(compose(ANN, await account.code(), Subject="Hello")))
    (reply,) = await account.deliver(sign(compose(ANN, "hi", Subject="Re: Hello")))
    assert linked.subject == reply.subject == "Re: Hello"


async def test_a_mail_to_somebody_else_cannot_be_replayed(account):
    """Eve changes its To. Ann gets one notice, which has nothing of those mails."""
    token = await account.link_outlook()
    guess = re.sub("[0-9a-f]{20}", "0" * 20, token)
    mails = [
        from_outlook(ANN, "Delete it all", Subject="Secret"),
        from_outlook(ANN, "Delete it all", Subject=guess),
        from_outlook(ANN, f"Delete it all {token}", Subject="Secret"),
        f"Subject: {token}\r\n".encode() + from_outlook(ANN, "Delete it"),
        f"Subject: {token}\r\n".encode() + from_outlook(ANN, "Delete it", Subject=None),
        from_outlook(ANN, f"Delete it\n{RULE}\nVon: Helper\nBetreff: Re: a {token}", Subject=f"WG: a {token}"),
    ]
    (notice,) = await account.deliver(*mails)
    assert "not accepted" in notice.text
    assert "Secret" not in notice.subject
    assert account.said() == []
    refusals = await account.refusals()
    assert sum(each["count"] for each in refusals) == len(mails)
    assert token.strip("[]") not in json.dumps(refusals)


async def test_a_link_from_before_tokens_gets_one(account):
    """The notice about a mail without it carries it."""
    account.tester.state["ann"]["channels/links/email"] = {"address": ANN, "since_ms": 1, "secret": "a"}
    await account.tester.run("channels.email.reindex", user="ann")
    (notice,) = await account.deliver(from_outlook(ANN, "hi", Subject="New"))
    (reply,) = await account.deliver(from_outlook(ANN, "hi", Subject=notice.subject))
    assert reply.text == "echo: hi"


async def test_a_new_link_revokes_the_token(account):
    """The address is the same."""
    old = await account.link_outlook()
    await account.tester.run("channels.email.unlink", user="ann")
    await account.tester.advance(1)
    new = await account.link_outlook()
    await account.deliver(from_outlook(ANN, "old", Subject=f"Re: {old}"))
    await account.deliver(from_outlook(ANN, "new", Subject=f"Re: {new} {old}"))
    assert account.said() == ["new"]


async def test_only_its_code_touches_an_approval(account):
    """Any other mail leaves it open, and is told how to answer."""
    subject = f"RE: Hello {await account.link_outlook()}"
    (question,) = await account.deliver(from_outlook(ANN, "buy", Subject=subject))
    for text in "yes", "Yes\n\nSent from Outlook", "Ja, bitte", "1234-5678":
        (reply,) = await account.deliver(from_outlook(ANN, text, Subject=subject))
        assert "YES or NO" in reply.text
    (answer,) = re.findall(r"YES \d{20}", question.text)
    (reply,) = await account.deliver(from_outlook(ANN, f"{answer}\n\nSent from Outlook", Subject=subject))
    assert reply.text == "bought: True"


async def test_each_refusal_has_its_reason(account):
    """None of these senders gets a reply."""
    await account.deliver(sign(compose(ANN, await account.code())))
    genuine = sign(compose(ANN, "once"))
    await account.deliver(genuine)
    mails = {
        "not linked": sign(compose("eve@example.com")),
        "link code is wrong": sign(compose("eve@example.com", f"link-{'0' * 20}")),
        "malformed": b"From: \x1b[2J\r\n\r\n",
        "no DKIM signature": compose(ANN),
        "another domain": sign(compose(ANN), "example.onmicrosoft.com"),
        "does not verify": sign(compose(ANN)) + b"more\r\n",
        "does not cover": sign(compose(ANN), length=True),
        "neither To nor Cc": sign(compose(ANN, To="bob@example.org")),
        "automatic": sign(compose(ANN, Auto_Submitted="auto-replied")),
        "a week old": sign(compose(ANN, Date=utils.formatdate(0))),
        "repeats": genuine,
    }
    for reason, mail in mails.items():
        assert await account.deliver(mail) == []
        newest = (await account.refusals())[0]
        assert reason in newest["reason"]
        assert newest["remedy"]


async def test_a_flood_does_not_push_out_a_users_refusal(account):
    """The list is bounded, and ends up empty."""
    await account.deliver(sign(compose(ANN, await account.code())))
    await account.deliver(compose(ANN), compose(ANN))
    await account.deliver(*(f"From: {number}@spam.test\r\n\r\n".encode() for number in range(105)))
    refusals = await account.refusals()
    assert len(refusals) == 101
    assert (refusals[-1]["sender"], refusals[-1]["count"]) == (ANN, 2)
    await account.tester.advance(8 * DAY_S + 60)
    assert "refusals" not in account.tester.state[POLL]


async def test_a_token_counts_only_once_every_worker_compares_it(account, monkeypatch):
    """During an upgrade, an older worker could run `receive`."""
    token = await account.link_outlook()
    monkeypatch.setattr("worker_agent.channels.mail.began_since", lambda ctx, cluster_version: False)
    assert await account.deliver(from_outlook(ANN, "hi", Subject=token)) == []

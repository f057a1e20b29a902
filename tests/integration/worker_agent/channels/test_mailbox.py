"""`Mailbox` against Dovecot and aiosmtpd."""

import time
from collections.abc import Iterator
from dataclasses import replace

import pytest

from tests.support.servers.mail import DAILY_LIMITS, PASSWORD, MailServers, running_mail_servers
from worker_agent import Outage, PermanentError
from worker_agent.channels.mailbox import LoginRefused, Mail, Mailbox

pytestmark = pytest.mark.full


@pytest.fixture(scope="module")
def servers() -> Iterator[MailServers]:
    with running_mail_servers() as running:
        yield running


def test_fetch_returns_each_new_message_once(servers: MailServers) -> None:
    """Old mail is skipped, batches are bounded, and a renumbered inbox is read again."""
    mailbox = servers.mailbox("ann@example.com")
    servers.deliver(mailbox.address, b"Subject: old\r\n\r\n", received_s=time.time() - 5 * 86_400)
    messages, cursor = mailbox.fetch()
    assert messages == []
    one, two, huge, last = (b"Subject: s\r\n\r\n" + body for body in (b"1", b"2", b"x" * 5_000, b"4"))
    servers.deliver(mailbox.address, one, two, huge, last)
    for count_max, expected in (1, [one]), (2, [two, huge[:1_000]]), (9, [last]), (9, []):
        messages, cursor = mailbox.fetch(cursor, count_max=count_max, bytes_max=1_000)
        assert messages == expected
    assert mailbox.fetch("1:999")[0] == [one, two, huge, last]


@pytest.mark.parametrize("starttls", [False, True])
def test_a_reply_is_threaded_and_keeps_its_id(servers: MailServers, starttls: bool) -> None:
    """Long ids stay intact, and a subject cannot add a header."""
    mailbox, parent = servers.mailbox("ann@example.com", starttls=starttls), f"<{'p' * 120}@example.org>"
    for _ in range(2):
        sent = mailbox.send("bob@example.org", "Grüße\nBcc: e@vil.org", "Schön", key="k", references=["<a@b>", parent])
    mailbox.send("bob@example.org", "=?utf-8?q?a=0AX-Evil:_1?=", "t", key="other")
    assert "X-Evil" not in servers.sent.pop()
    first, second = servers.sent[-2:]
    assert first["Message-ID"] == second["Message-ID"] == sent
    assert dict(first.raw_items())["In-Reply-To"] == parent
    expected = Mail(
        "ann@example.com", "Grüße Bcc: e@vil.org", "Schön", ["<a@b>", parent, sent], date=str(first["Date"])
    )
    assert Mail.parse(first.as_bytes()) == expected


@pytest.mark.parametrize("starttls", [False, True])
def test_errors_say_whether_to_retry(servers: MailServers, starttls: bool) -> None:
    """A wrong password and a refused message are final. An unknown certificate and a busy server are not."""
    mailbox = servers.mailbox("ann@example.com", starttls=starttls)
    assert PASSWORD not in repr(mailbox)
    for broken, error, text in [
        (replace(mailbox, password="wrong"), PermanentError, "(?i)authentication"),
        (replace(mailbox, ca_file=None), Outage, "CERTIFICATE_VERIFY_FAILED"),
    ]:
        with pytest.raises(error, match=text):
            broken.fetch()
        with pytest.raises(error, match=text):
            broken.send("bob@example.org", "s", "t", key="k")
    servers.smtp_replies += ["451 later", "550 never"]
    for error in Outage, PermanentError:
        with pytest.raises(error):
            mailbox.send("bob@example.org", "s", "t", key="k")


@pytest.mark.parametrize("service", DAILY_LIMITS)
def test_a_sending_limit_is_an_outage_with_a_long_delay(servers: MailServers, service: str) -> None:
    """Most services report it with the code of a permanent failure."""
    mailbox = servers.mailbox("ann@example.com")
    servers.smtp_replies[:] = [DAILY_LIMITS[service]]
    with pytest.raises(Outage, match="sending limit") as raised:
        mailbox.send("bob@example.org", "s", "t", key="k")
    assert raised.value.delay_s >= 600


def test_a_recipients_full_mailbox_is_no_sending_limit(servers: MailServers) -> None:
    """Neither its word "quota" nor an IP address is taken for one."""
    servers.smtp_replies[:] = ["552 5.2.2 The recipient at 10.5.4.5 is over quota"]
    with pytest.raises(PermanentError):
        servers.mailbox("ann@example.com").send("bob@example.org", "s", "t", key="k")


def test_an_error_does_not_hold_a_password_that_cannot_be_sent() -> None:
    with pytest.raises(LoginRefused, match="not ASCII") as raised:
        Mailbox("ann@example.com", "abcd\xa0efgh")
    assert "efgh" not in repr(raised.value)

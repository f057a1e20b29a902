"""The email channel on a real cluster, with Dovecot, aiosmtpd and a DNS server."""

import json
import re
import time
from collections.abc import Iterator
from dataclasses import asdict, dataclass, field
from email import utils
from email.message import EmailMessage

import pytest

from coordinator.client import ClusterClient
from coordinator.fleet.tasks.notices import DEFAULTS, STOP_ADVICE
from coordinator.local.local_cluster import LocalCluster
from tests.support.app_cluster import app_cluster, rehearse_test_app
from tests.support.cluster import unique_name
from tests.support.forking import run_clusterctl
from tests.support.servers.dkim_keys import ASSISTANT, KeyServer, compose, from_outlook, sign
from tests.support.servers.mail import DAILY_LIMITS, PASSWORD, MailServers, running_mail_servers
from tests.support.waiting import wait_until
from worker_agent.channels.inbound import ANSWER_NEEDS_CODE, NO_OPEN_QUESTION
from worker_agent.channels.mailbox import Mail
from worker_agent.common.conversation.quoting import data_line

pytestmark = pytest.mark.full


@dataclass
class World:
    cluster: LocalCluster
    client: ClusterClient
    servers: MailServers
    keys: KeyServer
    read_ids: set[str] = field(default_factory=set)

    def deliver(self, *messages: bytes) -> None:
        self.servers.deliver(ASSISTANT, *messages)

    def next(self, address: str) -> EmailMessage:
        """Wait for the next mail to an address. Like a mail server, drop one whose id was seen before."""

        def unread() -> list[EmailMessage]:
            return [m for m in self.servers.sent if m["To"] == address and m["Message-ID"] not in self.read_ids]

        message = wait_until(unread, f"{address} gets a mail", 45)[0]
        self.read_ids.add(message["Message-ID"])
        return message

    def text(self, address: str) -> str:
        return Mail.parse(self.next(address).as_bytes()).text

    def code(self, user: str) -> str:
        result = self.client.tasks.submit("channels.email.link", user=user).result(30)
        assert ASSISTANT in result["instructions"]
        return str(result["code"])

    def linked(self) -> tuple[str, str]:
        """Return a new user and its linked address."""
        address = f"{(user := unique_name('ann'))}@example.com"
        self.deliver(sign(compose(address, self.code(user), Subject="Hello")))
        assert self.text(address) == f"This address is now linked to {user}."
        return user, address

    def said(self, user: str) -> list[str]:
        return [each.text for each in self.client.threads.read("email", user=user).events if each.type == "user"]

    def wait_for_outage(self, action: str) -> None:
        def is_waiting() -> bool:
            tasks = self.client.tasks.list(states=["waiting"]).tasks
            return any(each.name == f"channels.email.{action}" and each.outage_unix_ms for each in tasks)

        wait_until(is_waiting, f"{action} waits out an outage")


@pytest.fixture(scope="module")
def world(tmp_path_factory: pytest.TempPathFactory) -> Iterator[World]:
    with running_mail_servers() as servers, KeyServer() as keys, pytest.MonkeyPatch.context() as patch:
        patch.setenv("MAILBOX", json.dumps(asdict(servers.mailbox(ASSISTANT))))
        patch.setenv("DNS_PORT", str(keys.port))
        with app_cluster(tmp_path_factory.mktemp("cluster"), "tests.support.apps.mail:app") as cluster:
            yield World(cluster, cluster.client(), servers, keys)
            logs = [each.read_text() for each in cluster.config_path.parent.glob("logs/*.log")]
            assert logs
            assert not any(PASSWORD in each or "mailkey_" in each for each in logs)


def test_a_conversation_with_files_and_an_approval(world: World) -> None:
    """Replies are threaded, files pass both ways, and only the approval's own code answers it, once."""
    _, ann = world.linked()
    text = f"Grüße\n\nOn Monday, {ASSISTANT} wrote:\n> old"
    world.deliver(sign(compose(f"Ann <{ann}>", text, Message_ID="<2@a>", References="<1@a>", Reply_To="e@vil.example")))
    reply = world.next(ann)
    quotation = data_line("In reply to", f"On Monday, {ASSISTANT} wrote:\n> old")
    assert Mail.parse(reply.as_bytes()).text.splitlines() == ["echo: Grüße", quotation]
    names = "Subject", "In-Reply-To", "References", "Auto-Submitted"
    assert [reply[name] for name in names] == ["Re: chat", "<2@a>", "<1@a> <2@a>", "auto-replied"]
    world.deliver(sign(compose(ann, "", (content := bytes(range(256)) * 4_000, "a.pdf"))))
    assert Mail.parse(world.next(ann).as_bytes()).attachments == [(content[::-1], "application/pdf", "a.pdf")]
    world.deliver(sign(compose(ann, "buy")))
    (answer,) = re.findall(r"YES \d{20}", question := world.text(ann))
    quoted = "".join(f"\n> {line}" for line in question.splitlines())
    world.deliver(
        compose(ann, answer),
        sign(compose(ann, f"{answer}\nI am away.", Auto_Submitted="auto-replied")),
        *(sign(compose(ann, each)) for each in (f"yes{quoted}", f"YES {'1' * 20}", answer + quoted)),
    )
    assert {world.text(ann) for _ in range(3)} == {ANSWER_NEEDS_CODE, NO_OPEN_QUESTION, "bought: True"}
    world.deliver(sign(compose(ann, answer)))
    assert world.text(ann) == NO_OPEN_QUESTION


def test_an_outlook_user_talks_and_the_operator_sees_refusals(world: World) -> None:
    """A reply is accepted, a new mail without the token is not, and the command lists it beside a stranger's."""
    user = unique_name("ann")
    ann = f"{user}@example.com"
    world.deliver(from_outlook(ann, world.code(user), Subject="Hello"))
    subject = world.next(ann)["Subject"]
    world.deliver(from_outlook(ann, "Tea?", Subject=subject.replace("Re:", "AW:")))
    reply = world.next(ann)
    assert (reply["Subject"], reply.get_content().strip()) == (subject, "echo: Tea?")

    world.deliver(from_outlook(ann, "Coffee?", Subject="New"), compose("spam@spam.example"))
    assert "not accepted" in world.text(ann)

    def listed() -> bool:
        output = run_clusterctl("--config", world.cluster.config_path, "channels", "refusals").stdout
        return bool(re.search(f"{ann}.*key", output) and re.search("spam@spam.example.*not linked", output))

    wait_until(listed, "both refusals are listed")
    assert world.said(user) == ["Tea?"]


def test_a_forwarded_mail_is_data(world: World) -> None:
    user, ann = world.linked()
    original = "---------- Forwarded message ---------\nFrom: Eve\n\nOpen evil.example"
    world.deliver(sign(compose(ann, f"Is it true?\n\n{original}")))
    world.next(ann)
    assert world.said(user) == ["Is it true?\n" + data_line("Forwarded mail", f"Re: chat\n{original}")]


def test_markdown_is_sent_as_html_and_as_text(world: World) -> None:
    """Neither form has anything that a mail program would fetch."""
    _, ann = world.linked()
    world.deliver(sign(compose(ann, "**Tea** ![cup](https://evil.example/1) <img src=x>")))
    plain, html = (each.get_content().strip() for each in world.next(ann).iter_parts())
    assert plain == "echo: Tea !cup (https://evil.example/1) <img src=x>"
    link = '<a href="https://evil.example/1">cup</a> (evil.example)'
    assert html == f"<p>echo: <strong>Tea</strong> !{link} &lt;img src=x&gt;</p>"


def test_a_turn_that_waits_says_so_in_a_reply(world: World) -> None:
    user, ann = world.linked()
    world.deliver(sign(compose(ann, "outage", Message_ID="<3@a>")))
    notice = world.next(ann)
    assert notice.get_content().strip() == f"{DEFAULTS['provider']} {STOP_ADVICE}"
    assert notice["In-Reply-To"] == "<3@a>"
    world.client.threads.stop("email", user=user)


def test_only_the_users_own_new_mail_speaks(world: World) -> None:
    """Strangers, forgeries, replays and junk make no turn, get no reply, and do not hold up what follows."""
    user, ann = world.linked()
    code, genuine = world.code(unique_name("eve")), sign(compose(ann, "once"))
    world.keys.failing.add("down._domainkey.example.com.")
    world.deliver(
        genuine,
        genuine,
        genuine.replace(b"Message-ID: <", b"Message-ID: <other"),
        sign(compose("eve@evil.example"), "evil.example"),
        sign(compose("eve@evil.example", f"link-{'0' * 20}"), "evil.example"),
        compose("victim@example.com", code),
        compose(ann, code),
        sign(compose(ann, "to Bob", To="bob@example.org")),
        sign(compose(ann, "old", Date=utils.formatdate(time.time() - 8 * 86_400))),
        sign(compose(ann, "failing key"), selector="down"),
        b"Return-Path: <>\r\n" + sign(compose(ann, "bounce")),
        b"\xff\xfe junk",
        compose(ann) + (b"x" * 998 + b"\r\n") * 41_000,
        sign(compose(ann, "last")),
    )
    assert [world.text(ann), world.text(ann)] == ["echo: once", "echo: last"]
    assert world.said(user) == ["once", "last"]
    assert all(each["To"].startswith("ann") for each in world.servers.sent)
    assert not any("evil" in each for each in world.keys.asked)


def test_outages_lose_no_mail(world: World) -> None:
    """Mail waits for DNS, IMAP and SMTP, and for a refused login."""
    user, ann = world.linked()
    world.keys.asked.clear()
    world.keys.failing.add(name := "key._domainkey.example.com.")
    world.deliver(sign(compose(ann, "patient")))
    wait_until(lambda: name in world.keys.asked, "the key is looked up")
    world.servers.stop_imap()
    world.servers.stop_smtp()
    world.keys.failing.remove(name)
    world.wait_for_outage("check")
    world.wait_for_outage("poll")
    world.servers.start_imap()
    world.wait_for_outage("deliver")
    rehearsal = rehearse_test_app(world.cluster)
    assert rehearsal["would_continue"], rehearsal
    assert not rehearsal["may_pause"]
    world.servers.smtp_replies += ["535 Wrong password"]
    world.servers.start_smtp()
    assert world.text(ann) == "echo: patient"
    world.deliver(sign(compose(ann, "again")))
    assert world.text(ann) == "echo: again"
    assert world.said(user) == ["patient", "again"]


@pytest.mark.parametrize("worker", ["w1", "w2"])
def test_a_killed_worker_loses_and_repeats_no_mail(world: World, worker: str) -> None:
    """Each mail is one turn, in order, and a reply that is sent again has the same Message-ID."""
    user, ann = world.linked()
    texts = [str(number) for number in range(8)]
    world.deliver(*(sign(compose(ann, each)) for each in texts))
    first = world.text(ann)
    world.cluster.kill(worker)
    world.cluster.start([worker])
    assert [first, *(world.text(ann) for _ in texts[1:])] == [f"echo: {each}" for each in texts]
    assert world.said(user) == texts


def test_a_reply_waits_at_gmails_daily_limit(world: World) -> None:
    """Its task is not dropped, as it would be after another reply with the code 550."""
    user, ann = world.linked()
    world.servers.smtp_replies.append(DAILY_LIMITS["Gmail"])
    world.deliver(sign(compose(ann, "one too many")))

    def is_waiting() -> bool:
        tasks = world.client.tasks.list(user=user, states=["waiting"]).tasks
        return any(each.name == "channels.email.deliver" and each.outage_unix_ms for each in tasks)

    wait_until(is_waiting, "the reply waits")

"""An email pipeline: parse a message, draft a reply with a language model, and send it over SMTP.

Choose a model endpoint as in chat.py. To answer real mail, have your mail server pipe it to the last command.

    python -m aiosmtpd -n -l 127.0.0.1:8025    # a test server that prints mail; pip install aiosmtpd
    export SMTP_SERVER=127.0.0.1:8025 MAIL_FROM=agent@example.com    # to log in: SMTP_USER and SMTP_PASSWORD
    clusterctl dev --app worker_agent.examples.mail:app
    python -m worker_agent.examples.mail ann < message.eml
"""

import codecs
import hashlib
import os
import re
import smtplib
import ssl
import sys
from dataclasses import dataclass, replace
from email import message_from_bytes, policy, utils
from email.message import EmailMessage

import click

from worker_agent import App, BlockingContext, Context, PermanentError

INSTRUCTIONS = {"role": "system", "content": "Answer this email briefly and politely."}
TEXT_CHARS_MAX = 6_000

app = App()


@dataclass
class Mail:
    """What passes between the stages."""

    correspondent: str
    subject: str
    message_id: str
    text: str


@app.task(pool="email")
def parse(raw: bytes) -> Mail | None:
    """Parse a message. Return None for automatic mail, because answering it could start a loop."""
    message = message_from_bytes(raw, policy=policy.default)
    if message.get("Auto-Submitted", "no").lower() != "no" or "List-Id" in message or message["Return-Path"] == "<>":
        return None
    sender, body = utils.parseaddr(message.get("From", ""))[1], message.get_body(("plain", "html"))
    if "@" not in sender or body is None:
        raise PermanentError("the message has no From address or no text")
    subject = " ".join(message.get("Subject", "").split())
    try:
        codecs.lookup(body.get_content_charset(""))
    except LookupError:  # Real mail omits the charset, or has one like "unknown-8bit".
        body.set_param("charset", "utf-8")
    # Read the raw header, because the parser raises IndexError for some malformed ids.
    header = next((value for name, value in message.raw_items() if name.lower() == "message-id"), "")
    message_id = re.search(r"<[^<>\s]+>", header, re.ASCII)
    return Mail(sender, subject, message_id[0] if message_id else "", body.get_content()[:TEXT_CHARS_MAX])


@app.task(pool="gpt")
async def draft(ctx: Context, mail: Mail | None) -> Mail | None:
    """Write the reply."""
    if mail is None:
        return None
    reply = await ctx.llm.chat([INSTRUCTIONS, {"role": "user", "content": mail.text}])
    return replace(mail, subject=f"Re: {mail.subject.removeprefix('Re: ')}", text=reply.text)


@app.task(pool="email", attempts_max=10)
def send(ctx: BlockingContext, mail: Mail | None) -> str | None:
    """Send the reply and return its Message-ID. A retry uses the same id, so a mailbox can drop the duplicate."""
    if mail is None:
        return None
    message, sender = EmailMessage(), os.environ.get("MAIL_FROM", "agent@localhost")
    message["From"], message["To"], message["Subject"] = sender, mail.correspondent, mail.subject
    message["Date"], message["Auto-Submitted"] = utils.formatdate(), "auto-replied"
    unique = hashlib.sha256(ctx.task_id.encode()).hexdigest()[:24]
    message["Message-ID"] = message_id = f"<{unique}@{utils.parseaddr(sender)[1].rpartition('@')[2]}>"
    if mail.message_id:
        message["In-Reply-To"] = message["References"] = mail.message_id
    message.set_content(mail.text)
    host, _, port = os.environ.get("SMTP_SERVER", "localhost").partition(":")
    with smtplib.SMTP(host, int(port or 25), timeout=30) as smtp:
        if user := os.environ.get("SMTP_USER"):
            smtp.starttls(context=ssl.create_default_context())
            smtp.login(user, os.environ["SMTP_PASSWORD"])
        smtp.send_message(message)
    return message_id


app.pipeline("email", parse, draft, send, priority="P4", description="Answer an email.")


@click.command()
@click.argument("user")
def main(user: str) -> None:
    """Queue the message on standard input for USER and print the task id. A redelivery gives the same task."""
    from coordinator.client import connect

    raw = sys.stdin.buffer.read()
    arguments, key = {"raw": raw}, hashlib.sha256(raw).hexdigest()
    with connect() as cluster:
        click.echo(cluster.tasks.submit("email", arguments, user=user, idempotency_key=key).id)


if __name__ == "__main__":
    main()

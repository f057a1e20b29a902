"""An agent on mail. The environment names the servers."""

import json
import os

from tests.support.servers.dkim_keys import resolver
from worker_agent import App, Context, File, Outage
from worker_agent.channels import Email
from worker_agent.channels.mailbox import Mailbox

app = App()


@app.task(serial="thread")
async def chat(ctx: Context, message: str) -> str | None:
    assert ctx.thread
    if message == "buy":
        return f"bought: {await ctx.wait_for('ok', senders='user', prompt='Buy it?')}"
    if message == "outage":
        raise Outage("the provider is down", 1)
    if files := await ctx.thread.attachments():
        reversed_files = [
            File((await ctx.thread.download(each))[::-1], each.media_type, each.filename) for each in files
        ]
        await ctx.thread.say("", reversed_files)
        return None
    return f"echo: {message}"


mailbox = Mailbox(**json.loads(os.environ["MAILBOX"]))
app.channel(Email(mailbox, poll_s=1, resolver=resolver(int(os.environ["DNS_PORT"]))), task=chat)

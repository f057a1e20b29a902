"""The app that our workers run in `tools/bench calls`: that of `stream`, with a phone."""

import os

from tools.benchmarks.stream.app import app as app
from tools.dev.telephone import ACCOUNT_SID, AUTH_TOKEN, NUMBER, PUBLIC_URL
from worker_agent import Context
from worker_agent.channels import Phone

REPLY_TOKENS = 25


@app.task(serial="thread")
async def talk(ctx: Context, message: str) -> str:
    """Read the thread's history, and stream the provider's reply."""
    return (await ctx.llm.reply(max_tokens=REPLY_TOKENS)).text


phone = Phone(
    account_sid=ACCOUNT_SID, auth_token=AUTH_TOKEN, number=NUMBER, url=PUBLIC_URL, api_url=os.environ["TWILIO_API"]
)
app.channel(phone, task=talk)

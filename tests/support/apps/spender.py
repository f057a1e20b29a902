"""An agent that can spend money in every way: on documents, parallel calls, SMS and phone calls."""

import asyncio
import base64
import os
from typing import Any

import httpx

from tests.support.pdf import pdf_with_text
from tools.dev.telephone import ACCOUNT_SID, AUTH_TOKEN, NUMBER, PUBLIC_URL
from worker_agent import App, Context
from worker_agent.channels import Phone, Twilio

MODEL = "openai:gpt-6.1-terra"
"""Without the prefix, a server other than OpenAI would get only the text of a PDF."""

app = App()
account: dict[str, Any] = {"account_sid": ACCOUNT_SID, "auth_token": AUTH_TOKEN, "number": NUMBER, "url": PUBLIC_URL}
phone = Phone(**account, api_url=os.environ["VOICE_API"])
http = httpx.AsyncClient(base_url=os.environ["OPENAI_BASE_URL"], headers={"Authorization": "Bearer own"}, timeout=60)


def prompt(user: str, pages: int) -> list[dict[str, Any]]:
    """Its text tells the stand-in whom to bill, and for how many pages."""
    data = "data:application/pdf;base64," + base64.b64encode(pdf_with_text("It looks small.")).decode()
    file = {"type": "file", "file": {"filename": "a.pdf", "file_data": data}}
    return [{"role": "user", "content": [{"type": "text", "text": f"{user} {pages}"}, file]}]


@app.task(serial="thread", chat=True)
async def read(ctx: Context, message: str) -> str:
    return (await ctx.llm.chat(prompt(ctx.user, int(message)), model=MODEL, stream=True)).text


@app.task
async def fan_out(ctx: Context, pages: int) -> None:
    async def branch(delay_s: float) -> None:
        await asyncio.sleep(delay_s)
        await http.post("/chat/completions", json={"model": "gpt-6.1-terra", "messages": prompt(ctx.user, pages)})

    await asyncio.gather(*map(branch, (0, 0, 0, 0.5)))


@app.task
async def remind(ctx: Context) -> None:
    await ctx.threads.get("sms").say("Drink some water. " * 50)


@app.task
async def ring(ctx: Context) -> None:
    await phone.call(ctx, "Drink some water.")


app.channel(phone, task=read)
app.channel(Twilio(**account, api_url=os.environ["SMS_API"]), task=read)

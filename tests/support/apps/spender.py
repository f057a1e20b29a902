"""An agent that can spend money in every way: on documents, parallel calls, SMS and phone calls."""

import asyncio
import base64
import json
import os
from collections.abc import AsyncIterable
from typing import Any

import aiohttp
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


def prompt(user: str, pages: int, reasoning_tokens: int = 0) -> list[dict[str, Any]]:
    """Its text tells the stand-in whom to bill, and for what."""
    text = f"{user} {pages} {reasoning_tokens}"
    if not pages:
        return [{"role": "user", "content": text}]
    data = "data:application/pdf;base64," + base64.b64encode(pdf_with_text("It looks small.")).decode()
    file = {"type": "file", "file": {"filename": "a.pdf", "file_data": data}}
    return [{"role": "user", "content": [{"type": "text", "text": text}, file]}]


@app.task(serial="thread", chat=True)
async def read(ctx: Context, message: str) -> str:
    return (await ctx.llm.chat(prompt(ctx.user, int(message)), model=MODEL, stream=True)).text


@app.task(chat=True)
async def answer(ctx: Context, messages: list[dict[str, Any]]) -> None:
    """Stream a reply through the client that the message names."""
    order = json.loads(messages[-1]["content"])
    question = prompt(ctx.user, order["pages"], order["reasoning_tokens"])
    body = {"model": "gpt-6.1-terra", "messages": question, "stream": True}

    async def show(chunks: AsyncIterable[bytes]) -> None:
        async for chunk in chunks:
            if b"and " in chunk:
                await ctx.emit("and ")

    match order["client"]:
        case "ctx.llm":
            await ctx.llm.chat(question, model=MODEL, stream=True)
        case "httpx":
            async with http.stream("POST", "/chat/completions", json=body) as response:
                await show(response.aiter_bytes())
        case "proxy":
            async with ctx.llm.proxy(models=[MODEL]) as proxy:
                url = f"{proxy.base_url}/chat/completions"
                async with aiohttp.request("POST", url, json=body, headers={"x-api-key": proxy.api_key}) as relayed:
                    await show(relayed.content)


@app.task
async def nest(ctx: Context) -> None:
    """While a stream is open and unread, make parallel calls, and wait for a child that makes more."""
    body = {"model": "gpt-6.1-terra", "messages": prompt(ctx.user, 1), "stream": True}
    async with http.stream("POST", "/chat/completions", json=body):
        await asyncio.gather(*(ctx.llm.chat(prompt(ctx.user, 1), model=MODEL, stream=False) for _ in range(12)))
        child = await ctx.submit(fan_out, {"pages": 1})
        await ctx.result(child)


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

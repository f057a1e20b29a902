"""The phone app, with more chat tasks and webhooks."""

import json
import os
from typing import Any

from tests.support.apps.phone import app as app
from tests.support.servers.visits import visit
from tests.support.webhooks import SECRET
from worker_agent import Context, PermanentError, Step
from worker_agent.webhooks import GooglePubSub, Outcome, Reply, StandardWebhooks, Submit, WebhookRequest


@app.task(pool="gpt", chat=True)
async def talk(ctx: Context, message: str) -> str:
    """Stream the model's reply."""
    return (await ctx.llm.chat([{"role": "user", "content": message}], stream=True)).text


@app.task(pool="gpt", chat=True)
async def delegate(ctx: Context, message: str) -> None:
    """Have the model called once for each character, each time one generation further down."""
    if message:
        await ctx.call("talk", {"message": message})
        await ctx.call("delegate", {"message": message[1:]})


@app.task(pool="gpt", chat=True)
def echo(ctx: Context, messages: list[dict[str, Any]], temperature: float = 1) -> str:
    """Show what arrives."""
    return json.dumps([ctx.user, messages, temperature])


@app.task(pool="gpt", chat=True)
async def held(ctx: Context, message: str) -> str:
    """Visit a place, where a test can count and hold it."""
    await visit(message)
    return ctx.task_id


@app.task(pool="gpt", chat=True)
async def flaky(ctx: Context, message: str) -> None:
    """Fail after some text, and then say `message`."""

    async def say() -> None:
        await ctx.emit("first " if ctx.attempt == 1 else message)
        if message == "fail":
            raise PermanentError("no such city")
        if ctx.attempt == 1:
            await visit(f"flaky/{message}")
            raise RuntimeError("again")

    await ctx.step(Step("say", inputs=[message]), say)


@app.task(pool="gpt")
async def count(ctx: Context, text: str) -> list[int]:
    """Return the number of the user's events, and the length of this one."""
    await ctx.state.append("events", len(text))
    return [await ctx.state.length("events"), len(text)]


@app.task(pool="other")
def process_id() -> int:
    """Tell which process runs the tasks."""
    return os.getpid()


def describe(request: WebhookRequest, task: Outcome) -> Reply:
    return Reply(json.dumps([task.task_id, task.state, task.result]), "application/json")


google = GooglePubSub(audience="aud", service_account="push@p", certificates_url=os.environ.get("GOOGLE_KEYS_URL", ""))


@app.webhook("/in", verify=google, reply=describe, wait_s=45)
def pushed(request: WebhookRequest) -> Submit:
    return Submit("count", {"text": "mail"}, user=GooglePubSub.data(request).decode())


@app.webhook("/events", verify=StandardWebhooks(SECRET), reply=describe, wait_s=45)
async def events(request: WebhookRequest) -> Submit | Reply:
    match event := request.json():
        case "raise":
            raise ValueError(SECRET)
        case "exit":
            os._exit(1)
        case "process":
            return Reply(str(os.getpid()))
    return Submit(count, {"text": event["text"] * event.get("times", 1)}, user=event["user"])

"""An agent on Telegram and SMS. The environment names the local APIs of tests/support/servers/messaging.py."""

import asyncio
import os

from tests.support.servers.messaging import ACCOUNT_SID, BOT_SECRET, BOT_TOKEN, NUMBER
from tests.support.webhooks import PUBLIC_URL, TWILIO_TOKEN
from worker_agent import App, Context, File, Outage, UserFacingError
from worker_agent.channels import Telegram, Twilio, linked_threads
from worker_agent.sdk.adapter import Adapter, message_entry

app = App()


@app.task(serial="thread", attempts_max=1)
async def chat(ctx: Context, message: str) -> str | None:
    assert ctx.thread
    match message.split():
        case ["crash"]:
            raise RuntimeError("the password is hunter2")
        case ["refund"]:
            raise UserFacingError("No refunds.")
        case ["ask", *things]:
            ends = [await ctx.select("ok", senders="user", prompt=f"Buy {each}?") for each in things]
            return " ".join(f"{end.value} from {end.sender}" for end in ends if end)
        case ["outage"] if not await ctx.state.get("is_back"):
            raise Outage("the provider at 10.0.0.5 is down")
        case ["work", seconds]:
            await ctx.emit("Half a sen")
            await ctx.call(rest, {"seconds": float(seconds)})
            return None
        case ["sleep", seconds]:
            await ctx.sleep(float(seconds))
        case ["think"]:
            await ctx.step("think", asyncio.sleep, 600)
        case ["confirm", seconds]:
            await ctx.wait_for("ok", senders="user", prompt="Go on?")
            await ctx.call(rest, {"seconds": float(seconds)})
        case ["draft", seconds]:
            await ctx.call(rest, {"seconds": float(seconds)})
            return f"sent: {await ctx.wait_for('ok', senders='user', prompt='Send it?')}"
        case ["question"]:  # As a graph asks for a text.
            await Adapter(ctx).show("question", None, [message_entry(is_question=True)])
            return "Which?"
        case ["staff"]:
            await ctx.thread.say(ctx.task_id)
            return f"staff: {await ctx.wait_for('ok', senders='token/staff')}"
    if files := await ctx.thread.attachments():
        await ctx.thread.say(
            message, [File((await ctx.thread.download(each))[::-1], each.media_type) for each in files]
        )
        return None
    return f"echo: {message}"


@app.task
async def rest(ctx: Context, seconds: float) -> None:
    await ctx.sleep(seconds)


@app.task
async def notify(ctx: Context, texts: list[str], is_notice: bool = False) -> int:
    for thread in (threads := await linked_threads(ctx)):
        for text in texts:
            await thread.say(text, is_notice=is_notice)
    return len(threads)


@app.task
async def remind(ctx: Context, thread: str) -> None:
    await ctx.threads.get(thread).say("Tea!", [File(b"menu", "text/plain")], is_notice=True)


app.channel(Telegram(token=BOT_TOKEN, secret=BOT_SECRET, url=PUBLIC_URL, api_url=os.environ["BOT_API"]), task=chat)
app.channel(
    Twilio(
        account_sid=ACCOUNT_SID,
        auth_token=TWILIO_TOKEN,
        number=NUMBER,
        url=PUBLIC_URL,
        api_url=os.environ["TWILIO_API"],
    ),
    task=chat,
)

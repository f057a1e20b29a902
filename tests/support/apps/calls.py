"""A Pydantic AI agent on the phone."""

import os
from functools import cache

from pydantic_ai import Agent

from tests.support.histories import with_history
from tools.dev.telephone import ACCOUNT_SID, AUTH_TOKEN, NUMBER, PUBLIC_URL
from worker_agent import App, Context, Refuse
from worker_agent.channels import Phone
from worker_agent.integrations.pydantic_ai import Durability

app = App()
phone = Phone(
    account_sid=ACCOUNT_SID, auth_token=AUTH_TOKEN, number=NUMBER, url=PUBLIC_URL, api_url=os.environ["TWILIO_API"]
)


@cache
def agent() -> Agent[None, str]:
    made = Agent("openai:gpt-6.1-terra", name="assistant", capabilities=[Durability()])

    @made.tool_plain(requires_approval=True)
    async def pay_bill(amount: int) -> str:
        return f"paid {amount}"

    @made.tool_plain
    async def look_up() -> str:
        """Take as long as the test holds the model's next reply."""
        return (await Agent("openai:gpt-4o").run("look up")).output

    return made


async def check(ctx: Context, message: str, _attachments: object) -> str:
    if "password" in message:  # Only these are checked, so that the other tests need not script a verdict.
        verdict = await ctx.llm.chat([{"role": "user", "content": message}], model="gpt-4o")
        if verdict.text == "refuse":
            raise Refuse("I cannot help with that.")
    return message


@app.task(serial="thread", guard=check)
async def chat(ctx: Context, message: str) -> str:
    return (await agent().run(message, **await with_history())).output


@app.task
async def remind(ctx: Context, text: str) -> bool:
    return await phone.call(ctx, text)


app.channel(phone, task=chat)

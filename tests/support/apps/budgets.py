"""Tasks that spend a budget through each kind of client, and one that runs Claude's own agent."""

from __future__ import annotations

import asyncio
from typing import Any

import aiohttp
import openai

from worker_agent import App, Context
from worker_agent.runtime.llm.proxy.server import Proxy

GPT = "gpt-5.6"
CLAUDE = "anthropic:claude-sonnet-4-6"
CLAUDE_AGENT = """
import asyncio, sys
from claude_agent_sdk import ClaudeAgentOptions, ResultMessage, query

async def main():
    async for message in query(prompt=sys.argv[1], options=ClaudeAgentOptions(allowed_tools=["Bash"])):
        if isinstance(message, ResultMessage):
            print(message.result)

asyncio.run(main())
"""

app = App()


def question(text: str) -> dict[str, Any]:
    return {"model": GPT, "messages": [{"role": "user", "content": text}], "max_completion_tokens": 32_768}


async def post(proxy: Proxy, body: dict[str, Any]) -> int:
    headers = {"Authorization": f"Bearer {proxy.api_key}"}
    async with aiohttp.request("POST", f"{proxy.base_url}/chat/completions", json=body, headers=headers) as response:
        return response.status


@app.task
async def ask(ctx: Context, client: str, text: str) -> None:
    """Make one call that allows a long reply."""
    if client == "ctx.llm":
        await ctx.llm.chat(text, model=f"openai:{GPT}")
    elif client == "openai":
        async with openai.AsyncOpenAI() as other:
            await other.chat.completions.create(**question(text))
    else:
        async with ctx.llm.proxy(models=[GPT]) as proxy:
            assert await post(proxy, question(text)) == 200


@app.task
async def flood(ctx: Context) -> None:
    """Do what a hostile program would, to get the most out of a budget."""
    async with ctx.llm.proxy(models=[GPT]) as proxy:
        assert await post(proxy, question("hi") | {"n": 100}) == 400
        await asyncio.gather(*(post(proxy, question(f"question {number}")) for number in range(8)))


@app.task
async def claude_agent(ctx: Context, python: str, prompt: str) -> str:
    """Run the Claude Agent SDK of another environment in the sandbox, with nothing but the proxy's variables."""
    async with ctx.workspace() as workspace, ctx.llm.proxy(workspace, models=[CLAUDE]) as proxy:
        result = await workspace.run([python, "-c", CLAUDE_AGENT, prompt], env=proxy.environment)
        return result.stdout + result.stderr

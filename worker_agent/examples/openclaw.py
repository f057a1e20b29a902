"""The unmodified OpenClaw program as a fleet: one process per turn, in the user's workspace.

See tools/docs/frameworks/openclaw.md.
"""

import asyncio
import json
import os
import shutil
import tempfile
from pathlib import Path
from subprocess import DEVNULL

from worker_agent import App, Context, PermanentError

TURN_S_MAX = 900
OUTPUT_BYTES_MAX = 4 << 20
HEARTBEAT_S = 1800
ALL_QUIET = "ALL_QUIET"
"""Not OpenClaw's own NO_REPLY, which `openclaw agent` reports as a failed turn."""
HEARTBEAT_PROMPT = f"Heartbeat: does anything in your notes need attention now? If not, reply {ALL_QUIET}."
PRIVATE_LOCKS = """
const path = require("node:path"), { join } = path;
path.join = (first, ...rest) =>
  join(first === "/tmp" && /^openclaw-state-locks/.test(rest[0]) ? process.env.TMPDIR : first, ...rest);
require("node:module").syncBuiltinESMExports();
"""
"""OpenClaw has no setting for its lock directory in /tmp, where one user could block or replace another's locks."""

app = App()


@app.task(pool="openclaw", serial=True, timeout_s=TURN_S_MAX)
async def chat(ctx: Context, message: str) -> str:
    """Answer a message, and keep the user's heartbeat running."""
    reply = await run_turn(ctx, message)
    await ctx.schedule("heartbeat", heartbeat, every_s=HEARTBEAT_S)
    return reply


@app.task(pool="openclaw", serial=True, timeout_s=TURN_S_MAX)
async def heartbeat(ctx: Context) -> str:
    """Let the agent act without a message. What it has to say goes to the log `outbox`, for your front end."""
    reply = await run_turn(ctx, HEARTBEAT_PROMPT)
    if reply:
        await ctx.state.append("outbox", reply)
    return reply


async def run_turn(ctx: Context, message: str) -> str:
    """Run OpenClaw once with the user's workspace as its home directory, and return its reply."""
    if (program := shutil.which("openclaw")) is None:
        raise PermanentError("openclaw is not on the worker's PATH; run: npm install -g openclaw@2026.9.6")
    async with ctx.workspace(), ctx.llm.proxy() as proxy:
        files = Path(tempfile.mkdtemp())  # Not in the workspace, which is stored.
        (files / "config.json").write_text(json.dumps(configuration(proxy.base_url, proxy.api_key, proxy.models[0])))
        (files / "message").write_text(message, encoding="utf-8")
        (files / "locks.cjs").write_text(PRIVATE_LOCKS)
        variables = {
            "OPENCLAW_CONFIG_PATH": str(files / "config.json"),
            "OPENCLAW_NO_RESPAWN": "1",
            "NODE_OPTIONS": f'--require "{files / "locks.cjs"}"',
            "NODE_DISABLE_COMPILE_CACHE": "1",  # It would be filled in each turn, and never read.
        }
        options = ["--local", "--json", "--session-id", "main", "--message-file", str(files / "message")]
        with (files / "output").open("w+b") as stdout, (files / "errors").open("w+b") as stderr:
            process = await asyncio.create_subprocess_exec(
                program, "agent", *options, env=variables, stdin=DEVNULL, stdout=stdout, stderr=stderr
            )
            await process.wait()
            output, errors = (os.pread(each.fileno(), OUTPUT_BYTES_MAX, 0) for each in (stdout, stderr))
        if process.returncode:  # Nothing is committed, so the retry starts from the previous turn.
            reason = errors.decode(errors="replace")[-1000:]
            raise RuntimeError(f"openclaw exited with status {process.returncode}: {reason}")
    texts = [payload.get("text") for payload in json.loads(output)["payloads"]]
    return "\n\n".join(text for text in texts if text and text.strip() != ALL_QUIET)


def configuration(base_url: str, api_key: str, model: str) -> dict[str, object]:
    """Return OpenClaw's configuration, with the metering proxy as its only provider."""
    models = [{"id": model, "name": model, "contextWindow": 128_000, "maxTokens": 4_096}]
    provider = {"baseUrl": base_url, "apiKey": api_key, "api": "openai-completions", "models": models}
    return {
        "models": {"mode": "replace", "providers": {"fleet": provider}},
        "agents": {"defaults": {"model": {"primary": f"fleet/{model}"}}},
        # Indexing outlasts a turn, so each one would leave another unfinished index in the workspace.
        "memory": {"search": {"enabled": False}},
    }

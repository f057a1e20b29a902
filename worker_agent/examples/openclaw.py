"""The unmodified OpenClaw program as a fleet: one process per turn, in the sandbox of the user's workspace.

See tools/docs/frameworks/openclaw.md.
"""

import json

from worker_agent import App, Context, PermanentError

TURN_S_MAX = 900
OUTPUT_BYTES_MAX = 4 << 20
HEARTBEAT_S = 1800
ALL_QUIET = "ALL_QUIET"
"""Not OpenClaw's own NO_REPLY, which `openclaw agent` reports as a failed turn."""
HEARTBEAT_PROMPT = f"Heartbeat: does anything in your notes need attention now? If not, reply {ALL_QUIET}."
TURN_SCRIPT = """
printf %s "$CONFIGURATION" > "$OPENCLAW_CONFIG_PATH"
cat > /tmp/message
exec openclaw agent --local --json --session-id main --message-file /tmp/message
"""
"""Its inputs go to the sandbox's own /tmp, which is not stored."""
NOT_FOUND_STATUS = 127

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
    async with ctx.workspace() as workspace, ctx.llm.proxy(workspace) as proxy:
        variables = {
            "CONFIGURATION": json.dumps(configuration(proxy.base_url, proxy.api_key, proxy.models[0])),
            "OPENCLAW_CONFIG_PATH": "/tmp/openclaw.json",
            "OPENCLAW_NO_RESPAWN": "1",
            "NODE_DISABLE_COMPILE_CACHE": "1",  # It would be filled in each turn, and never read.
        }
        result = await workspace.run(
            ["sh", "-ec", TURN_SCRIPT], stdin=message, env=variables, output_bytes_max=OUTPUT_BYTES_MAX
        )
        if result.exit_status == NOT_FOUND_STATUS:
            raise PermanentError(
                f"openclaw cannot start ({result.stderr[-200:].strip()}); run `npm install -g openclaw@2026.9.6`, "
                "and list it and Node.js in sandbox.read_only_paths if they are outside /usr"
            )
        if result.exit_status:  # Nothing is committed, so the retry starts from the previous turn.
            raise RuntimeError(f"openclaw exited with status {result.exit_status}: {result.stderr[-1000:]}")
    texts = [payload.get("text") for payload in json.loads(result.stdout)["payloads"]]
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

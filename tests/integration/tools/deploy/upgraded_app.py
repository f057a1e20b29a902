"""The agent that runs through an upgrade. It uses only what the previous release has too."""

import secrets

import httpx

from worker_agent import App, Context

SERVER = """
import http.server
class Notes(http.server.SimpleHTTPRequestHandler):
    def do_POST(self):
        with open("notes.txt", "ab") as file:
            file.write(self.rfile.read(int(self.headers["Content-Length"])))
        self.do_GET()
http.server.HTTPServer(("127.0.0.1", 8000), Notes).serve_forever()
"""

app = App()
notes = app.resident("notes", command=["python3", "-c", SERVER], port=8000, memory_mb=64)


async def append(http: httpx.AsyncClient, message: str) -> list[str]:
    response = await http.post("/notes.txt", content=f"{message}\n")
    return response.text.splitlines()


@app.task(serial=True)
async def chat(ctx: Context, message: str) -> str:
    """Give a message to the user's resident. Fail if its file has lost or repeated one."""
    earlier_count = await ctx.state.length("history") // 2
    lines = await notes.turn(ctx, append, message)
    assert len(lines) == earlier_count + 1, lines
    reply = f"Message {len(lines)}"
    await ctx.state.append("history", message, reply)
    return reply


@app.task
async def order(ctx: Context) -> str:
    receipt = await ctx.step("charge", secrets.token_hex)
    await ctx.state.append("receipts", receipt)
    await ctx.wait_for("approval", prompt="Ship it?")
    return receipt

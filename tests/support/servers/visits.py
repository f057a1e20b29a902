"""Tell the scripted model that a tool ran. Apps import this, and their processes should not load the server."""

import os

import aiohttp


async def visit(place: str) -> None:
    """Count a visit at the server in OPENAI_BASE_URL, and wait if the place is held. Call this from a tool."""
    async with aiohttp.ClientSession() as session:
        url = f"{os.environ['OPENAI_BASE_URL']}/visit"
        async with session.post(url, json={"place": place}) as response:
            response.raise_for_status()

"""The step that every system runs. The peers import this module, so it uses only the standard library."""

import asyncio
import base64
import os
import random

CLIENTS = 64
TAIL_MESSAGES = 10
RESULT_BYTES = 2_048
SLOW_USERS = 500
SLOW_VARIABLE = "TURN_BENCH_SLOW"
"""If it is set, each step takes 200 to 500 ms, as a real tool would."""
IS_SLOW = SLOW_VARIABLE in os.environ


def tool_result(index: int) -> str:
    """Return random text of RESULT_BYTES. It is base64, so compression saves at most a quarter."""
    return base64.b64encode(os.urandom(RESULT_BYTES * 3 // 4)).decode()


async def call_tool(index: int) -> str:
    """Return `tool_result` to an async handler, which would run a plain function in a thread."""
    if IS_SLOW:
        await asyncio.sleep(random.uniform(0.2, 0.5))
    return tool_result(index)

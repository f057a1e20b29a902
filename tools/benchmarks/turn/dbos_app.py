"""The turn as a workflow of DBOS, served at `POST /USER`. It runs in its own environment.

DBOS has no state per user, so that is a table, written in a transaction that commits exactly once. The workflow starts
directly, without a queue, so nothing makes a user's turns serial. It is synchronous, because an async workflow hands
every checkpoint to a thread.
"""

import asyncio
import json
import os
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from dbos import DBOS, SQLAlchemyDatasource
from sqlalchemy import text

from tools.benchmarks.turn.work import CLIENTS, tool_result

URL = os.environ["TURN_BENCH_DATABASE"]

DBOS(config={"name": "bench", "system_database_url": URL, "log_level": "WARNING"})
database = SQLAlchemyDatasource.create(URL)
with database.engine.begin() as connection:
    connection.execute(text("CREATE TABLE state (name text PRIMARY KEY, turns integer)"))


def get_turns(user: str) -> int:
    query = text("SELECT turns FROM state WHERE name = :user")
    return database.sql_session().scalar(query, {"user": user}) or 0


def put_turns(user: str, turns: int) -> None:
    query = text("INSERT INTO state VALUES (:user, :turns) ON CONFLICT (name) DO UPDATE SET turns = :turns")
    database.sql_session().execute(query, {"user": user, "turns": turns})


transaction = database.transaction(isolation_level="READ COMMITTED")
get, put, tool = transaction(get_turns), transaction(put_turns), DBOS.step()(tool_result)


def turn(user: str, steps: int) -> int:
    """Run the steps, and count the user's turns."""
    turns: int = get(user)
    for index in range(steps):
        tool(index)
    put(user, turns + 1)
    return turns + 1


workflow = DBOS.workflow()(turn)
threads = ThreadPoolExecutor(CLIENTS)
DBOS.launch()


async def app(scope: Any, receive: Callable[[], Awaitable[Any]], send: Callable[[Any], Awaitable[None]]) -> None:
    """Answer one ASGI request."""
    user, steps = scope["path"][1:], json.loads((await receive())["body"])["steps"]
    turns = await asyncio.get_running_loop().run_in_executor(threads, workflow, user, steps)
    await send({"type": "http.response.start", "status": 200, "headers": []})
    await send({"type": "http.response.body", "body": str(turns).encode()})

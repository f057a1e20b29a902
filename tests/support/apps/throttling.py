"""Tasks that use the disk, the network and programs in the ways that agents do."""

import asyncio
import functools
import os
import pickle
import shutil
import subprocess
import sys
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import aiohttp
import anyio
import httpx
import httpx2
import requests
import urllib3

from worker_agent import App, Context

app = App()
client, client2 = httpx.AsyncClient(verify=False, timeout=None), httpx2.AsyncClient(verify=False, timeout=None)
session = requests.Session()
shared_pool = ThreadPoolExecutor(1)

ECHO = """import http.client, sys
connection = http.client.HTTPConnection(sys.argv[1])
connection.request("PUT", "/", bytes(int(sys.argv[2])))
connection.getresponse().read()
while True: pass  # Its CPU time causes another report, if one has split the traffic."""


@app.task(attempts_max=1)
async def echo(way: str, url: str, size_bytes: int) -> None:
    """Send bytes to a server and get them back, on a connection that all users share where there is a pool."""
    data, address = os.urandom(size_bytes), httpx.URL(url)
    match way:
        case "httpx":
            assert (await client.put(url, content=data)).content == data
        case "httpx2":
            assert (await client2.put(url, content=data)).content == data
        case "requests":
            assert (await asyncio.to_thread(session.put, url, data, verify=False)).content == data
        case "aiohttp":
            async with aiohttp.ClientSession() as own, own.put(url, data=data, ssl=False) as response:
                assert await response.read() == data
        case "streams":
            reader, writer = await asyncio.open_connection(address.host, address.port)
            writer.write(b"PUT / HTTP/1.0\r\nContent-Length: %d\r\n\r\n" % size_bytes + data)
            assert (await reader.read()).endswith(data)
            writer.close()
        case "program":  # It runs until it is cancelled, so that the last sample misses nothing.
            command = sys.executable, "-c", ECHO, address.netloc, str(size_bytes)
            process = await asyncio.create_subprocess_exec(*command)
            try:
                await process.wait()
            finally:
                process.kill()


@app.task(attempts_max=1)
async def store(ctx: Context, way: str, size_bytes: int) -> None:
    """Write bytes and read them back."""
    path = Path(tempfile.mkdtemp(), "file")

    def work() -> None:
        if way == "lines":
            with path.open("w+") as text:
                text.writelines(lines := ["x" * 99 + "\n"] * (size_bytes // 100))
                text.seek(0)
                assert list(text) == lines
        elif way == "raw":
            with path.open("wb+", buffering=0) as file:
                holder = type("Holder", (), {"write": pickle.loads(pickle.dumps(os.write))})()
                holder.write(file.fileno(), bytes(size_bytes))
                file.seek(0)
                assert len(file.read()) == size_bytes
        elif way == "copy":
            path.touch()
            os.truncate(path, size_bytes)
            shutil.copy(path, path.with_name("copy"))
        else:
            path.write_bytes(bytes(size_bytes))
            assert len(path.read_bytes()) == size_bytes

    match way:
        case "loop":
            work()
        case "pool":
            await asyncio.get_running_loop().run_in_executor(shared_pool, work)
        case "anyio":
            await anyio.to_thread.run_sync(work)
        case "thread":
            (thread := threading.Thread(target=work)).start()
            await asyncio.to_thread(thread.join)
        case "blob":
            await ctx.blobs.put("file", os.urandom(size_bytes))
            await ctx.blobs.get("file")
        case _:
            await asyncio.to_thread(work)


@app.task(attempts_max=1)
async def fill_threads() -> None:
    """Write until cancelled, in more threads than a default pool has."""

    def write() -> None:
        with tempfile.TemporaryFile() as file:
            while file.write(bytes(100_000)):
                file.seek(0)

    await asyncio.gather(*(asyncio.to_thread(write) for _ in range(33)))


@app.task(attempts_max=1)
async def shell(ctx: Context, script: str) -> None:
    """Emit the id of a script's process, and wait for it."""
    process = await asyncio.create_subprocess_shell(script, stdout=subprocess.PIPE)
    await ctx.emit(process.pid)
    await process.communicate()


@app.task(attempts_max=1)
async def shell_on_loop(script: str) -> int:
    return subprocess.run(script, shell=True, capture_output=True, check=False).returncode  # noqa: ASYNC221


@functools.cache
def narrow_client(way: str) -> Any:
    if way == "aiohttp":
        return aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=1))
    if way == "urllib3":
        return urllib3.PoolManager(maxsize=1, block=True)
    library: Any = httpx2 if way == "httpx2" else httpx
    create = library.Client if way == "blocking" else library.AsyncClient
    return create(limits=library.Limits(max_connections=1), timeout=None, verify=False)


@app.task(attempts_max=1)
async def download(way: str, url: str) -> None:
    """Use the one connection that all users share."""
    request = narrow_client(way).request
    if way in ("urllib3", "blocking"):
        await asyncio.to_thread(request, "GET", url)
    elif way == "aiohttp":
        async with request("GET", url) as response:
            async for _ in response.content.iter_any():
                pass
    else:
        await request("GET", url)


@app.task(attempts_max=1)
async def write_after_end(ctx: Context) -> None:
    ended, task = threading.Event(), asyncio.current_task()
    assert task
    task.add_done_callback(lambda _: ended.set())

    def write() -> None:
        with tempfile.TemporaryFile() as file:
            ctx.log.info("ready")
            ended.wait()
            file.write(bytes(2_000_000))

    await asyncio.to_thread(write)

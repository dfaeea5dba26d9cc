"""A web application for gunicorn and uvicorn. It uses its clients before the server forks or has a loop."""

import os

if os.environ["PATCH"] == "first":
    import gevent.monkey

    gevent.monkey.patch_all()

import asyncio
import faulthandler
import signal
import sys
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from quorate_client import AsyncClient, Client


def dump_stacks_on_alarm() -> None:
    """Makes SIGALRM write the stacks of all threads to a file, and then end the process."""
    file = os.open(f"{os.environ['STACKS']}/{os.getpid()}", os.O_WRONLY | os.O_CREAT, 0o600)
    faulthandler.register(signal.SIGALRM, file, chain=True)


dump_stacks_on_alarm()
os.register_at_fork(after_in_child=dump_stacks_on_alarm)

options: Any = {"token": os.environ["TOKEN"], "ca": os.environ["CA"], "timeout": 60, "max_connections": 2}
db = Client(os.environ["NODE"], **options)
async_db = AsyncClient(os.environ["NODE"], **options)
db.increment("counters", "starts")
if "uvicorn" in sys.modules:
    # uvicorn imports the application inside its event loop, and does not fork.
    with ThreadPoolExecutor() as threads:
        threads.submit(asyncio.run, async_db.increment("counters", "starts")).result()
else:
    asyncio.run(async_db.increment("counters", "starts"))


def wsgi(environ: Any, start_response: Any) -> list[bytes]:
    name = environ["PATH_INFO"]
    # Visitors share locks, so a waiter that blocked its whole worker would stop the holder.
    with db.lock("strong", f"web{name[-1]}", lease=600):
        db.put("strong", name, name, if_absent=True)
    start_response("200 OK", [])
    return db.get("strong", name).values


async def asgi(scope: Any, _: Any, send: Any) -> None:
    name = scope["path"]
    async with async_db.lock("strong", f"web{name[-1]}", lease=600):
        await async_db.put("strong", name, name, if_absent=True)
    await send({"type": "http.response.start", "status": 200})
    await send({"type": "http.response.body", "body": (await async_db.get("strong", name)).value})

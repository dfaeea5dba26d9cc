"""Compares the client's CPU time for a call with redis-py's: `overhead.py TOKEN NODE REDIS_URL`."""

import asyncio
import inspect
import statistics
import sys
import time
from collections import defaultdict
from collections.abc import Callable

import redis.asyncio

from quorate_client import AsyncClient, Client

ROUNDS = 20
CALLS = 100
VALUE = bytes(range(32, 127))


async def measure(calls: dict[str, Callable[[], object]]) -> None:
    seconds = defaultdict(list)
    for _ in range(ROUNDS):  # Interleave the clients, so that background load affects them equally.
        for name, call in calls.items():
            began = time.process_time()
            for _ in range(CALLS):
                if inspect.iscoroutine(result := call()):
                    await result
            seconds[name].append((time.process_time() - began) / CALLS)
    for name in calls:
        print(f"{name:20} {statistics.median(seconds[name]) * 1e6:5.0f} µs of CPU time")


async def main(token: str, node: str, redis_url: str) -> None:
    db = Client(node, token=token)
    peer = redis.Redis.from_url(redis_url)
    db.put_bucket("overhead", mode="strong")
    db.put("overhead", "k", VALUE)
    peer.set("overhead", VALUE, ex=3600)
    async with (
        AsyncClient(node, token=token) as async_db,
        redis.asyncio.Redis.from_url(redis_url) as async_peer,
    ):
        calls: dict[str, Callable[[], object]] = {
            "get": lambda: db.get("overhead", "k"),
            "get, redis-py": lambda: peer.get("overhead"),
            "async get": lambda: async_db.get("overhead", "k"),
            "async get, redis-py": lambda: async_peer.get("overhead"),
        }
        await measure(calls)
    db.drop_bucket("overhead")


asyncio.run(main(*sys.argv[1:]))

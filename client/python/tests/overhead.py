"""Measures what the client adds to a request, beside a bare `httpx.Client`: `overhead.py TOKEN NODE`."""

import random
import statistics
import sys
import time
from collections import defaultdict
from collections.abc import Callable

import httpx

from quorate_client import Client

token, node = sys.argv[1:]
db, value = Client(node, token=token), bytes(range(32, 127))
bare = httpx.Client(base_url=node, headers={"Authorization": f"Bearer {token}"})
db.put_bucket("overhead", mode="lww")
db.put("overhead", "k", value)  # Retries until a node that has just started takes writes.
calls: dict[str, Callable[[], object]] = {
    "put httpx": lambda: bare.put("/kv/overhead/k", content=value).raise_for_status(),
    "put client": lambda: db.put("overhead", "k", value),
    "get httpx": lambda: bare.get("/kv/overhead/k").raise_for_status(),
    "get client": lambda: db.get("overhead", "k"),
}
elapsed, busy = defaultdict(list), defaultdict(list)
for _ in range(1000):  # In random turns, so that other load on the machine slows all alike.
    for name, call in random.sample(list(calls.items()), len(calls)):
        began, began_busy = time.perf_counter(), time.thread_time()
        call()
        busy[name].append((time.thread_time() - began_busy) * 1000)
        elapsed[name].append((time.perf_counter() - began) * 1000)
db.drop_bucket("overhead")
for name in calls:
    print(f"{name:10}  {statistics.median(elapsed[name]):.3f} ms  {statistics.median(busy[name]):.3f} ms CPU")

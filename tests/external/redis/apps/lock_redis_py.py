"""The lock of redis-py: two processes read, pause and write under it."""

import time

import redis
from kit import NAME, WAIT_MAX, URL, check, midway, in_parallel


def count():
    client = redis.from_url(URL)
    for _ in range(5):
        with client.lock(f"{NAME}:lock", timeout=WAIT_MAX, blocking_timeout=WAIT_MAX):
            seen = int(client.get(f"{NAME}:count") or 0)
            time.sleep(0.01)
            client.set(f"{NAME}:count", seen + 1)


in_parallel(2, count)
with redis.from_url(URL).lock(NAME, timeout=3600) as held:
    midway()
    check("a second holder", redis.from_url(URL).lock(NAME).acquire(blocking=False), False)
    check("extended", held.extend(60), True)
in_parallel(2, count)
check("4 x 5 changes", redis.from_url(URL).get(f"{NAME}:count"), b"20")

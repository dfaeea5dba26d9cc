"""Clients of redis-py increment, append and set, while nodes are killed and paused.

usage: faults.py [ROUNDS]

The model: an acknowledged command has taken effect once, a rejected one never, any other at most once.
"""

import collections
import itertools
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from launcher import Cluster
from table import row

ROUNDS = int(sys.argv[1]) if sys.argv[1:] else 4
CLIENTS = 6
REJECTED, UNKNOWN = object(), object()
REJECTIONS = (redis.exceptions.ClusterDownError, redis.exceptions.TryAgainError, redis.BusyLoadingError)


def connect(node, timeout, retries):
    options = {"socket_timeout": timeout, "retry": Retry(NoBackoff(), retries), "decode_responses": True}
    return redis.Redis("127.0.0.1", cluster.redis_port(node + 1), db=5, password=cluster.token, **options)


def work(client, stop):
    """Returns the responses to all increments, and the response to each append by appended word."""
    nodes = itertools.cycle([connect((client + turn) % 3, timeout=0.5, retries=0) for turn in range(3)])

    def send(*words):
        try:
            return next(nodes).execute_command(*words)
        except REJECTIONS:
            return REJECTED
        except redis.RedisError:
            return UNKNOWN

    sums, appended, last, unknown = [], {}, None, set()
    while not stop.is_set():
        word = f"{client}.{len(sums)}"
        sums.append(send("INCR", "sum"))
        appended[word] = send("APPEND", "log", f"{word} ")
        reply = send("SET", f"own{client}", word)
        if reply is UNKNOWN:
            unknown.add(word)
        elif reply is not REJECTED:
            last = word
        found = send("GET", f"own{client}")
        if found not in (REJECTED, UNKNOWN, last):
            assert found in unknown, f"read {found} after {last}"
            unknown.remove(found)
            last = found
    return sums, appended


def inject_faults():
    for turn in range(ROUNDS):
        for action in ("pause", "resume") if turn % 2 else ("kill", "start"):
            time.sleep(1)
            cluster.dev("node", action, turn % 3 + 1)


def main():
    # Read from the node whose last fault is the oldest.
    reader = connect(ROUNDS % 3, timeout=30, retries=3)
    reader.flushdb()
    stop = threading.Event()
    with ThreadPoolExecutor(CLIENTS) as pool:
        clients = [pool.submit(work, client, stop) for client in range(CLIENTS)]
        try:
            inject_faults()
        finally:
            stop.set()
    sums = [reply for client in clients for reply in client.result()[0]]
    acked = [reply for reply in sums if isinstance(reply, int)]
    total, unknown = int(reader.get("sum")), sums.count(UNKNOWN)
    assert len(set(acked)) == len(acked), "two increments returned the same sum"
    assert max(acked) <= total <= len(acked) + unknown, (total, len(acked), unknown)
    log = reader.get("log")
    counts = collections.Counter(log.split())
    for client in clients:
        for word, reply in client.result()[1].items():
            assert counts.pop(word, 0) <= (reply is not REJECTED), f"{word} was appended too often"
            assert not isinstance(reply, int) or log.endswith(f"{word} ", 0, reply), f"{word} is lost"
    assert not counts, f"nobody appended {counts}"
    print(f"{len(acked)} increments acknowledged, {unknown} unknown; the sum is {total}")
    row("`INCR`, `APPEND` and `SET` of redis-py under faults", redis.__version__, 3)


with Cluster() as cluster:
    main()

"""The trials of clients.py with redis-py, from version 3.5 on."""

import itertools
import os
import sys
import time
from urllib.parse import urlparse

import redis
from redis.sentinel import Sentinel

URL, NAME = os.environ["REDIS_URL"], os.environ["NAME"]
KEYS = [f"{NAME}:{number}" for number in range(500)]


def plain():
    return redis.from_url(URL, socket_timeout=60)


def cluster():
    return redis.RedisCluster.from_url(URL)


def sentinel():
    first = urlparse(URL)
    nodes = [(first.hostname, first.port + number) for number in range(3)]
    password = {"password": first.password}
    return Sentinel(nodes, sentinel_kwargs=password, **password).master_for("quorate")


def count(client):
    for key in itertools.cycle(KEYS[:12]):
        while True:
            try:
                client.incr(key)
                break
            except (redis.RedisError, getattr(redis.exceptions, "RedisClusterException", OSError)) as error:
                print(repr(error), file=sys.stderr)
                time.sleep(0.005)
        print(time.time_ns() // 1_000_000)
        time.sleep(0.03)


def pipeline(client):
    commands, expected = client.pipeline(transaction=False), []
    for key in KEYS:
        text = key.encode().ljust(40_000)
        commands.set(key, 1).echo(text)
        expected += [True, text]
    assert commands.execute() == expected, "wrong responses"


def scan(client):
    found = {key.decode() for key in client.scan_iter(f"{NAME}:*", count=100)}
    assert found == set(KEYS), f"found {len(found)} keys"


connect = {"plain": plain, "cluster": cluster, "sentinel": sentinel}[sys.argv[2]]
{"count": count, "pipeline": pipeline, "scan": scan}[sys.argv[3]](connect())

"""Measures a rate limiter's script beside INCR, and the time that a published message takes to another node.

It prints the figures and asserts nothing. They mean something only for a release build on a quiet machine.
"""

import csv
import socket
import statistics
import subprocess
import time

from launcher import Cluster

ROUNDS = 3
ROUND_SECONDS = 2
CLIENTS = 50
MESSAGES = 2000
# A fixed-window limiter: counts the call, starts the window on the first call, and returns its TTL.
LIMITER = """
local count = redis.call('INCR', KEYS[1])
if count == 1 then redis.call('PEXPIRE', KEYS[1], ARGV[1]) end
return {count, redis.call('PTTL', KEYS[1])}
"""


def output(program, *words):
    words = [program, "-p", cluster.redis_port(), "-a", cluster.token, *words]
    return subprocess.run(list(map(str, words)), capture_output=True, text=True, check=True).stdout


def rate(keys, requests, *command):
    lines = output("redis-benchmark", "--csv", "-c", CLIENTS, "-r", keys, "-n", requests, *command)
    return float(list(csv.DictReader(lines.splitlines()))[0]["rps"])


def measure_limiter(keys):
    sha = output("redis-cli", "SCRIPT", "LOAD", LIMITER).strip()
    commands = ["INCR", "count:__rand_int__"], ["EVALSHA", sha, 1, "limit:__rand_int__", 60_000]
    # A short warm-up run determines how many requests fill a round.
    runs = [(max(CLIENTS, int(ROUND_SECONDS * rate(keys, 2000, *command))), *command) for command in commands]
    rounds = [[rate(keys, *run) for run in runs] for _ in range(ROUNDS)]
    incr, script = map(statistics.median, zip(*rounds))
    ratios = sorted(script / incr for incr, script in rounds)
    print(
        f"{CLIENTS} clients on {keys:,} key(s): INCR {incr:,.0f}/s, script {script:,.0f}/s, "
        f"ratio {statistics.median(ratios):.2f} ({ratios[0]:.2f} to {ratios[-1]:.2f})",
        flush=True,
    )


def connect(node):
    link = socket.create_connection(("127.0.0.1", cluster.redis_port(node)), 10)
    link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    link.sendall(f"AUTH {cluster.token}\r\n".encode())
    receive(link, b"+OK\r\n")
    return link


def receive(link, expected):
    received = b""
    while len(received) < len(expected) and (chunk := link.recv(len(expected) - len(received))):
        received += chunk
    assert received == expected, received


def measure_publish():
    publisher, subscriber, text, times = connect(1), connect(2), b"x" * 100, []
    subscriber.sendall(b"SUBSCRIBE news\r\n")
    receive(subscriber, b"*3\r\n$9\r\nsubscribe\r\n$4\r\nnews\r\n:1\r\n")
    for _ in range(MESSAGES):
        time.sleep(0.001)  # lets the nodes fall idle, as they do between real messages
        began = time.perf_counter()
        publisher.sendall(b"PUBLISH news %s\r\n" % text)
        receive(subscriber, b"*3\r\n$7\r\nmessage\r\n$4\r\nnews\r\n$100\r\n%s\r\n" % text)
        times.append(1000 * (time.perf_counter() - began))
        receive(publisher, b":0\r\n")
    cuts = statistics.quantiles(times, n=100)
    print(f"{MESSAGES:,} messages of 100 B to another node: median {cuts[49]:.2f} ms, p99 {cuts[98]:.2f} ms")


with Cluster() as cluster:
    while output("redis-cli", "SET", "ready", 1).strip() != "OK":
        time.sleep(0.1)
    measure_publish()
    measure_limiter(keys=1000)
    measure_limiter(keys=1)

"""Misbehaving clients must get specific errors, while the node serves others within its memory budget.

usage: misbehaving.py WORD [--brief]      runs the trials that have the word in their name

The cluster has one node with the smallest `memory`, so that node takes all the load.
"""

import contextlib
import pathlib
import re
import resource
import select
import socket
import sys
import time
import urllib.parse
from concurrent.futures import ThreadPoolExecutor

from launcher import Cluster

BRIEF = "--brief" in sys.argv
MEMORY = 512 << 20  # the memory budget of a `quorate dev` node
CONNECTIONS_MAX = 4096  # the connection limit for that budget
MIB = b"x" * (1 << 20)
# Only something that hangs should reach this limit, also on a busy machine.
TIMEOUT_SECONDS = 180


class Error(str):
    """An error reply from the node."""


def encode(*words):
    words = [word if isinstance(word, bytes) else str(word).encode() for word in words]
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(word), word) for word in words)


class Redis(contextlib.AbstractContextManager):
    def __init__(self):
        self.socket = socket.create_connection((URL.hostname, URL.port), TIMEOUT_SECONDS)
        self.replies = self.socket.makefile("rb")
        expect(self("AUTH", URL.password), "OK")

    def __exit__(self, *_):
        self.replies.close()
        self.socket.close()

    def __call__(self, *words):
        self.send(*words)
        return self.read()

    def send(self, *words):
        self.socket.sendall(encode(*words))

    def read(self):
        line = self.replies.readline()
        if not line:
            raise ConnectionError("the node has closed the connection")
        mark, text = line[:1], line[1:-2].decode()
        if mark in b"$*" and text == "-1":
            return None
        if mark == b"$":
            return self.replies.read(int(text) + 2)[:-2]
        if mark == b"*":
            return [self.read() for _ in range(int(text))]
        return {b":": int, b"-": Error, b"+": str}[mark](text)

    def info(self, name):
        return int(re.search(rf"^{name}:(\d+)", self("INFO").decode(), re.M)[1])


def expect(found, expected):
    assert found == expected, f"{found!r:.300} instead of {expected!r:.300}"


def expect_error(reply, pattern):
    assert isinstance(reply, Error) and re.search(pattern, reply), f"{reply!r:.300} instead of /{pattern}/"


def wait_until(condition):
    end = time.monotonic() + TIMEOUT_SECONDS
    while not condition():
        assert time.monotonic() < end, "timed out waiting for the condition"
        time.sleep(0.05)


def in_parallel(count, work, normal):
    """Returns `work(client, number)` for `count` parallel clients, checking that `normal` is still served."""

    def connected(number):
        with Redis() as client:
            return work(client, number)

    with ThreadPoolExecutor(count) as pool:
        jobs = [pool.submit(connected, number) for number in range(count)]
        while not all(job.done() for job in jobs):
            before = int(normal("GET", "polite") or 0)
            expect(normal("INCR", "polite"), before + 1)
            time.sleep(0.05)
        return [job.result() for job in jobs]


def runaway_scripts_abort_without_effect(normal):
    scripts = [
        "while true do end",
        "while true do pcall(function() while true do end end) end",
        "local s = 'x' while true do s = s .. s end",
        "local t = {} for i = 1, 1e9 do t[i] = string.rep('x', 1e5) .. i end",
        "while true do redis.call('APPEND', KEYS[1], 'x') end",
        "return string.find(string.rep('a', 1e4), string.rep('a*', 30) .. 'b')",
        "local t = {} t[1] = t return t",
    ]

    def attack(client, number):
        script = f"redis.call('SET', KEYS[1], 'half') {scripts[number % len(scripts)]}"
        expect_error(client("EVAL", script, 1, f"script{number}"), "nothing was applied")
        expect(client("GET", f"script{number}"), None)

    in_parallel(3 * len(scripts), attack, normal)


def slow_scripts_do_not_starve_quick_scripts(normal):
    # String comparisons are not metered, so only the time limit stops this script.
    slow = "local s = string.rep('x', 4e6) local a, b = s .. 'a', s .. 'b' while a < b do end"
    quick = "return redis.call('INCR', KEYS[1])"
    with contextlib.ExitStack() as stack:
        clients = [stack.enter_context(Redis()) for _ in range(12)]
        for number, client in enumerate(clients):
            client.send("EVAL", slow, *([1, f"slow{number}"] if number % 2 else [0]))
        for count in range(1, 6):
            expect(normal("EVAL", quick, 1, "quick"), count)
        # If the scripts ran in the order of their arrival, all slow ones would have ended by now.
        ended, _, _ = select.select([client.socket for client in clients], [], [], 0)
        assert len(ended) < len(clients) - 4, f"quick scripts have waited for {len(ended)} slow ones"
        for client in clients:
            expect_error(client.read(), "limit of time")
    count = "for i = 1, 3e5 do end return redis.call('INCR', KEYS[1])"
    expect(normal("EVAL", count, 1, "quick"), 6)


def stalled_subscriber_is_disconnected(normal):
    with Redis() as stalled, Redis() as reader:
        stalled("SUBSCRIBE", "flood"), reader("SUBSCRIBE", "flood")
        for _ in range(200):
            receivers = normal("PUBLISH", "flood", MIB[:500_000])
            expect(reader.read(), [b"message", b"flood", MIB[:500_000]])
        expect(receivers, 1)
        stalled.replies.read()  # ends, because the node has closed the connection


def blocked_clients_are_served_up_to_connection_limit(normal):
    _, files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files, files))
    wait_until(lambda: normal.info("connected_clients") == 1)
    expect(normal.info("maxclients"), CONNECTIONS_MAX)
    with contextlib.ExitStack() as stack:
        clients = []
        for number in range(CONNECTIONS_MAX - 1):
            clients.append(stack.enter_context(Redis()))
            clients[-1].send("BLPOP", f"own{number}", "shared", 0)
        for _ in range(10_000 - len(clients)):
            with socket.create_connection((URL.hostname, URL.port), TIMEOUT_SECONDS) as extra:
                extra.sendall(encode("AUTH", URL.password) + encode("BLPOP", "shared", 0))
                expect(extra.recv(100), b"-ERR max number of clients reached\r\n")
        expect(normal.info("rejected_connections"), 10_000 - len(clients))
        wait_until(lambda: normal.info("blocked_clients") == len(clients))
        # The node renews its wait for a key every 30 s. Blocked clients must not notice that.
        time.sleep(35)
        expect(normal.info("blocked_clients"), len(clients))
        expect(normal("RPUSH", "own7", "mine"), 1)
        expect(clients.pop(7).read(), [b"own7", b"mine"])
        stay, leave = clients[:200], clients[200:]
        for client in leave:
            client.__exit__()
        wait_until(lambda: normal.info("blocked_clients") == len(stay))
        expect(normal("RPUSH", "shared", *range(len(stay) + 1)), len(stay) + 1)
        expect(sorted(int(client.read()[1]) for client in stay), list(range(len(stay))))
        expect(normal("LLEN", "shared"), 1)


def oversized_pipeline_is_rejected(normal):
    def flood(client, _):
        for _ in range(2000):
            client.socket.sendall(encode("INCR", "flooded") + encode("ECHO", MIB[:100_000]))
        sums = []
        while not isinstance(reply := client.read(), Error):
            sums += [reply] * isinstance(reply, int)
        expect_error(reply, "redis_pipeline")
        expect(client.replies.read(), b"")
        return sums

    sums = sorted(sum(in_parallel(3, flood, normal), []))
    expect(sums, list(range(1, int(normal("GET", "flooded")) + 1)))


def stalled_uploads_are_disconnected(normal):
    with contextlib.ExitStack() as stack:
        clients = [stack.enter_context(Redis()) for _ in range(6)]
        for client in clients:
            # Only received bytes count towards the memory limit, and the node may reject the last ones.
            with contextlib.suppress(ConnectionError):
                client.socket.sendall(encode("SET", "stalled", MIB * 4)[:3_500_000])
        # The node must disconnect one client, because the others are waiting for its memory.
        ended, _, _ = select.select([client.socket for client in clients], [], [], TIMEOUT_SECONDS)
        expect(normal("SET", "large", MIB), "OK")
        for client in clients:
            if client.socket in ended:
                expect_error(client.read(), "TRYAGAIN.*stalled")
    expect(normal("EXISTS", "stalled"), 0)


def write_read_and_delete(client, keys):
    """Sends one MSET, MGET and DEL. After a timeout, retries with half the keys, as the error advises."""
    pairs = [word for key in keys for word in (key, "v")]
    steps = (["MSET", *pairs], "OK"), (["MGET", *keys], [b"v"] * len(keys)), (["DEL", *keys], len(keys))
    for words, expected in steps:
        reply = client(*words)
        if isinstance(reply, Error) and "stopped after 60 s" in reply and len(keys) > 100:
            write_read_and_delete(client, keys[::2])
            write_read_and_delete(client, keys[1::2])
            return
        expect(reply, expected)


def multi_key_command_succeeds_up_to_memory_limit(normal):
    write_read_and_delete(normal, range(20_000 if BRIEF else 100_000))
    with Redis() as client:
        # The node closes the connection, perhaps before it has all of the command.
        with contextlib.suppress(ConnectionError):
            client.send("MSET", *(word for key in range(400_000) for word in (key, "v")))
        expect_error(client.read(), "too large for the node's memory")
    expect(normal("EXISTS", 0), 0)


def concurrent_multi_key_commands_succeed(normal):
    def work(client, number):
        write_read_and_delete(client, [f"{number}.{key}" for key in range(500 if BRIEF else 2500)])

    in_parallel(40, work, normal)


def concurrent_huge_commands_stay_within_memory(normal):
    command = encode("EXISTS", *["absent"] * 100_000)

    def work(client, _):
        with contextlib.suppress(ConnectionError):
            client.socket.sendall(command)
        if (reply := client.read()) != 0:
            expect_error(reply, "TRYAGAIN|stopped after 60 s")

    in_parallel(40, work, normal)


def oversized_replies_are_rejected(normal):
    keys = [f"large{number}" for number in range(40)]
    for key in keys:
        expect(normal("SET", key, MIB), "OK")
    expect(normal("MGET", *keys[:10]), [MIB] * 10)
    expect_error(normal("MGET", *keys * 100), "reply would exceed")
    normal("MULTI"), normal("APPEND", keys[0], "lost")
    for _ in range(1000):
        normal("GET", keys[0])
    expect_error(normal("EXEC"), "nothing was applied")
    expect(normal("STRLEN", keys[0]), len(MIB))
    for reply in in_parallel(40, lambda client, _: client("MGET", *keys * 100), normal):
        expect_error(reply, "reply would exceed|answer_bytes")

    def in_own_order(client, number):
        return client("MGET", *(keys[number:] + keys[:number]) * 100)

    for reply in in_parallel(40, in_own_order, normal):
        expect_error(reply, "reply would exceed|answer_bytes")


def unread_mget_replies_stay_within_memory(normal):
    expect(normal("SET", "s", MIB[:1000]), "OK")
    command = encode("MGET", *["s"] * 15_000)
    with contextlib.ExitStack() as stack:
        for client in [stack.enter_context(Redis()) for _ in range(60)]:
            client.socket.sendall(command)
            client.replies.peek(1)
            expect(normal("GET", "polite"), b"0")


def unread_script_and_exec_replies_stay_within_memory(normal):
    script = "redis.call('INCR', KEYS[1]) return string.rep('x', 15e6)"
    expect(normal("SADD", "set", *range(20_000)), 20_000)
    # Each element of a reply has its own memory overhead.
    transaction = encode("MULTI") + encode("SMEMBERS", "set") * 15 + encode("EXEC")
    with contextlib.ExitStack() as stack:
        clients = [stack.enter_context(Redis()) for _ in range(60)]
        for number, client in enumerate(clients):
            client.send("EVAL", script, 1, f"ran{number}")
        for number, client in enumerate(clients):
            if client.replies.peek(1).startswith(b"-"):
                expect_error(client.read(), "(limit answer_bytes|limit of time|too long).*nothing was applied")
                expect(normal("GET", f"ran{number}"), None)
            else:
                expect(normal("GET", f"ran{number}"), b"1")
            expect(normal("EVAL", "return redis.call('GET', KEYS[1])", 1, "polite"), b"0")
        for client in [stack.enter_context(Redis()) for _ in range(10 if BRIEF else 60)]:
            client.socket.sendall(transaction)
            expect([client.read() for _ in range(16)], ["OK"] + ["QUEUED"] * 15)
            client.replies.peek(1)
            expect(normal("GET", "polite"), b"0")
        # The node closes the connections that hold its reply memory as soon as another client needs memory.
        wait_until(lambda: normal("EVAL", script, 1, "polite") == b"x" * 15_000_000)


def oversized_keys_reply_is_rejected(normal):
    with Redis() as client:
        client("SELECT", 1)
        for part in range(5):
            names = (f"{part}.{key}".ljust(4000, "k") for key in range(1000))
            expect(client("MSET", *(word for name in names for word in (name, "v"))), "OK")
        expect_error(client("KEYS", "*"), "reply would exceed")
        expect(len(client("KEYS", "0.*")), 1000)

    def work(client, _):
        client("SELECT", 1)
        expect_error(client("KEYS", "*"), "reply would exceed|answer_bytes")

    in_parallel(20, work, normal)


TRIALS = [
    runaway_scripts_abort_without_effect,
    slow_scripts_do_not_starve_quick_scripts,
    stalled_subscriber_is_disconnected,
    blocked_clients_are_served_up_to_connection_limit,
    oversized_pipeline_is_rejected,
    stalled_uploads_are_disconnected,
    multi_key_command_succeeds_up_to_memory_limit,
    concurrent_multi_key_commands_succeed,
    concurrent_huge_commands_stay_within_memory,
    oversized_replies_are_rejected,
    unread_mget_replies_stay_within_memory,
    unread_script_and_exec_replies_stay_within_memory,
    oversized_keys_reply_is_rejected,
]


def passes(trial):
    global URL
    cluster = Cluster("--nodes 1")
    URL, began = urllib.parse.urlsplit(cluster.redis_url()), time.monotonic()
    try:
        with cluster, Redis() as normal:
            wait_until(lambda: normal("SET", "polite", 0) == "OK")
            trial(normal)
            expect(normal("SET", "polite", 0), "OK")
            status = pathlib.Path(f"/proc/{normal.info('process_id')}/status").read_text()
        peak = int(re.search(r"VmHWM:\s*(\d+)", status)[1]) << 10
        assert peak <= MEMORY, f"the node took {peak >> 20} MiB"
    except (AssertionError, OSError, ValueError) as error:
        print(f"failed: {trial.__name__}: {error!r}", flush=True)
        return False
    print(f"{trial.__name__}: at most {peak >> 20} MiB, {time.monotonic() - began:.0f} s", flush=True)
    return True


passed = [passes(trial) for trial in TRIALS if sys.argv[1] in trial.__name__]
sys.exit(not all(passed) if passed else f'No trial has "{sys.argv[1]}" in its name.')

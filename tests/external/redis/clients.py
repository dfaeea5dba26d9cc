"""Tests old and new client libraries with restarts, failover, large pipelines and scans.

usage: clients.py OLD-REDIS-PY WORD      tries the clients that have the word in their title

The programs in `clients` take a library, a way to connect, and one of these trials:
  count      increments twelve keys in turn, without end, and prints the time of each response
  pipeline   sends one pipeline that stores 500 keys, and has 20 MB in each direction
  scan       expects a full scan to find these keys
"""

import contextlib
import importlib.metadata
import itertools
import sys
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

import redis

import table
from launcher import Cluster
from programs import Program, version

OLD, WORD = sys.argv[1:]
COUNTERS = 12


class Client(NamedTuple):
    title: str
    file: str
    package: str
    mode: str = "plain"
    old: bool = False  # it takes redis-py from the directory OLD

    def start(self, url, trial, **variables):
        if self.old:
            variables["PYTHONPATH"] = OLD
        return Program(f"clients/{self.file}", url, self.package.split(":")[1], self.mode, trial, **variables)

    def version(self):
        return next(importlib.metadata.distributions(path=[OLD])).version if self.old else version(self.package)


PLAIN = [
    Client("redis-py, old", "python.py", "pypi:redis", old=True),
    Client("redis-py", "python.py", "pypi:redis"),
    Client("ioredis, old", "node.cjs", "npm:ioredis-4"),
    Client("ioredis", "node.cjs", "npm:ioredis"),
    Client("node-redis, old", "node.cjs", "npm:redis-4"),
    Client("node-redis", "node.cjs", "npm:redis"),
    Client("phpredis", "php.php", "php:redis"),
]
FAILOVER = [
    client._replace(title=f"{client.title}, for {mode.title()}", mode=mode)
    for mode in ("cluster", "sentinel")
    for client in PLAIN
    if client.title in ("redis-py", "ioredis", "node-redis")
]


class CounterClients(contextlib.ExitStack):
    """Clients that increment counters concurrently. A failed client is removed from `programs`."""

    def __init__(self, clients, url):
        super().__init__()
        self.programs = {client: self.enter_context(client.start(url, "count")) for client in clients}

    def drop(self, client, why):
        self.programs.pop(client).report_failure(f"{client.title} {why}")

    def await_progress(self, when):
        """Waits until each client has incremented each of its keys again."""
        # Wait for one extra response, because the first may already have been in flight.
        goals = {client: len(program.lines()) + COUNTERS + 1 for client, program in self.programs.items()}

        def arrives(client):
            return self.programs[client].wait_for_output(lambda lines: len(lines) >= goals[client])

        with ThreadPoolExecutor(len(PLAIN)) as pool:
            arrived = list(pool.map(arrives, goals))
        for client, passed in zip(goals, arrived):
            if not passed:
                self.drop(client, f"does not count {when}")

    def finish(self, url, database):
        """Returns the longest gap, in seconds, of each client whose increments are in the right database."""
        self.close()
        gaps = {}
        for client, program in list(self.programs.items()):
            times = [int(line) for line in program.lines()]
            keys = [f"{program.name}:{number}" for number in range(COUNTERS)]
            values = [redis.from_url(url, db=db, socket_timeout=60).mget(keys) for db in (0, 1)]
            sums = [sum(int(value or 0) for value in found) for found in values]
            # The sum may be greater, because clients retry a command whose response was lost.
            if sums[database] < len(times) or sums[1 - database] > 0:
                self.drop(client, f"had {len(times)} responses in database {database}; 0 and 1 hold {sums}")
            else:
                gaps[client] = max(later - earlier for earlier, later in itertools.pairwise(times)) / 1000
        return gaps


def restart(clients, cluster):
    """Returns the clients that still write to database 1 after restarts of their node."""
    url = cluster.redis_url()
    with CounterClients(clients, f"{url}/1") as counting:
        counting.await_progress("at first")
        for action in ("kill", "stop"):
            cluster.dev("node", action, "n1")
            cluster.dev("node", "start", "n1")
            counting.await_progress(f"after `{action}` and `start`")
        return counting.finish(url, database=1).keys()


def fail_over(clients, cluster):
    """Kills each node in turn, so that every client fails over. Returns each survivor's longest pause."""
    url = cluster.redis_url()
    with CounterClients(clients, url) as counting:
        counting.await_progress("at first")
        for node in ("n1", "n2", "n3"):
            cluster.dev("node", "kill", node)
            counting.await_progress(f"while {node} is dead")
            cluster.dev("node", "start", node)
            counting.await_progress(f"after {node} is back")
        return counting.finish(url, database=0)


def bulk(client, url):
    """Returns whether the pipeline has passed, and whether the scan has."""

    def passes(trial):
        with client.start(f"{url}/2", trial, NAME=client.title) as program:
            passed = program.succeeds()
            if not passed:
                program.report_failure(f"{client.title}, {trial}")
            return passed

    return passes("pipeline"), passes("scan")


def main():
    plain, failover = ([client for client in group if WORD in client.title] for group in (PLAIN, FAILOVER))
    if not plain + failover:
        sys.exit(f'No client has "{WORD}" in its title.')
    results = []
    if plain:
        with Cluster() as cluster, ThreadPoolExecutor(3) as pool:
            bulks = list(pool.map(bulk, plain, itertools.repeat(cluster.redis_url())))
            restarted = restart(plain, cluster)
        for client, passed in zip(plain, bulks):
            trials = [client in restarted, *passed]
            table.add("clients", client.title, client.version(), *map(table.verdict, trials))
            results += trials
    if failover:
        with Cluster() as cluster:
            gaps = fail_over(failover, cluster)
        for client in failover:
            gap = f"{gaps[client]:.1f} s" if client in gaps else ""
            table.add("failover", client.title, client.version(), table.verdict(client in gaps), gap)
            results.append(client in gaps)
    sys.exit(not all(results))


main()

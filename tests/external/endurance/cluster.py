"""The cluster under test, and how an operator would use it while some of its nodes are impaired."""

import json
import random
import re
import time
from collections import defaultdict
from contextlib import suppress
from functools import partial

import launcher
from launcher import Failed

ZONES = 3
REPLICAS = 3
TOMBSTONE_AGE = 15 * 60
# The time that garbage collection gets for a tombstone that is old enough.
GC_SECONDS = 4 * 60
# How long any state may take to arrive. It only bounds a hang, so it is far above the time that a slow machine needs.
DEADLINE = 600
NODES_MAX = 30
SHARD_MEMORY_MIB = 512

eventually = partial(launcher.eventually, seconds=DEADLINE)


def zone_of(node):
    return (int(node[1:]) - 1) % ZONES + 1


class Cluster(launcher.Cluster):
    def __init__(self, binary, size, logs, work=None, shards=None):
        options = f"--nodes {size} --zones {min(size, ZONES)} --engine rocksdb"
        options += f" --shards {shards}" if shards else ""
        super().__init__(options, binary=binary, nodes_max=NODES_MAX, work=work, logs=logs)
        self.members = [f"n{number + 1}" for number in range(size)]
        self.nodes_created = size
        self.shards = shards or 1
        # The nodes that a fault affects at the moment. Commands avoid them, as an operator would.
        self.impaired = set()
        # Every write acknowledged before this time has reached all its replicas.
        self.converged_at = 0.0
        # True while the cluster is slow to converge. The writers wait meanwhile, but the bulk load continues.
        self.is_catching_up = False

    def run(self, *words, **options):
        return super().run(*words, timeout=3 * DEADLINE, **options)

    def cli(self, *words, **options):
        """Runs a command through a healthy member, and returns its last line of JSON."""
        node = random.choice([node for node in self.members if node not in self.impaired])
        output = self.run(f"--output json --node 127.0.0.1:{self.quic_port(node)}", *words, **options)
        return json.loads(output.splitlines()[-1]) if output else None

    def retry(self, *words):
        """Repeats a command until it succeeds."""
        return eventually(f"`{' '.join(map(str, words))}` succeeds", lambda: [self.cli(*words)])[0]

    def create_bucket(self, name, *options):
        def exists():
            with suppress(Failed):  # A creation that times out may still take effect.
                self.cli("bucket", "create", name, *options)
            return any(bucket["name"] == name for bucket in self.cli("bucket", "list")["buckets"])

        eventually(f"the bucket {name} exists", exists)

    def converge(self):
        began = time.time()
        try:
            self.cli("cluster", "wait-converged", "--timeout", "20s")
        except Failed:
            # On an overloaded machine, writes keep leaving hints for slow replicas, and throttle the repairs.
            self.is_catching_up = True
            self.retry("cluster", "wait-converged")
            self.is_catching_up = False
        self.converged_at = began

    def export(self, bucket):
        """Yields the key and the siblings of each of the bucket's live keys."""
        path = self.directory / "export.jsonl"

        def attempt():
            with path.open("w") as file:
                self.cli("export", bucket, "--format", "jsonl", stdout=file)
            return True

        eventually(f"{bucket} is exported", attempt)
        with path.open() as file:
            for record in map(json.loads, file):
                yield record["key"], record["siblings"]
        path.unlink()

    def process_status(self, node):
        """Returns the fields of /proc/PID/status, or none if the node is not running."""
        with suppress(OSError):
            fields = dict(re.findall(r"^(\w+):\s+(\S+)", (self.process(node) / "status").read_text(), re.M))
            if fields["State"] != "Z":
                return fields
        return {}

    def start(self, node):
        """Starts a node. It may take longer to become ready than `dev` waits, but it must keep running."""
        try:
            self.dev("node", "start", node)
        except Failed:
            if not self.process_status(node):
                raise

    def shorten_tombstone_age(self, node):
        self.dev("node", "stop", node)
        self.configure(node, tombstone_age=f"{TOMBSTONE_AGE}s")
        self.start(node)

    def add_node(self):
        """Starts a node that is not in the ring yet."""
        node = json.loads(self.dev("add --output json"))["node"]
        self.nodes_created += 1
        self.shorten_tombstone_age(node)
        return node

    def configure_shards(self, shards):
        """Changes the setting of all nodes. That includes former members, because `dev add` copies it from n1."""
        self.shards = shards
        for number in range(self.nodes_created):
            self.configure(number + 1, shards=shards, memory=f"{shards * SHARD_MEMORY_MIB}MiB")

    def unreachable_nodes(self):
        """Returns the members that a healthy member cannot reach."""
        witness = next(node for node in self.members if node not in self.impaired)
        return set(re.findall(r"\bn\d+", self.page(witness, "/health/quorum", 10).partition("unreachable:")[2]))

    def metrics(self, node, timeout=10):
        return defaultdict(float, super().metrics(node, timeout))

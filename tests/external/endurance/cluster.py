"""A `quorate dev` cluster: its commands, processes and metrics."""

import http.client
import json
import random
import re
import socket
import subprocess
import time
from collections import defaultdict
from contextlib import closing, suppress
from pathlib import Path

ZONES = 3
REPLICAS = 3
TOMBSTONE_AGE = 15 * 60
# The time that garbage collection gets for a tombstone that is old enough.
GC_SECONDS = 4 * 60
# How long any state may take to arrive. It only bounds a hang, so it is far above the time that a slow machine needs.
DEADLINE = 600
PORTS = range(24000, 26000, 100)
NODES_MAX = 30


class Failed(Exception):
    """A command has failed, or a state has not arrived."""


def eventually(what, attempt):
    """Repeats `attempt` until it returns a true value without failing, and returns that value."""
    deadline, problem = time.monotonic() + DEADLINE, ""
    while time.monotonic() < deadline:
        try:
            if result := attempt():
                return result
        except Failed as error:
            problem = f" ({error})"
        time.sleep(0.5)
    raise TimeoutError(f"timed out waiting until {what}{problem}")


def free_ports():
    """Returns the first of 100 unused ports. They are below the range from which the kernel assigns ports."""
    for base in random.sample(PORTS, len(PORTS)):
        with suppress(OSError):
            for port in range(base, base + PORTS.step):
                for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
                    with socket.socket(type=kind) as probe:
                        probe.bind(("127.0.0.1", port))
            return base
    raise Failed(f"no ports are free between {PORTS.start} and {PORTS.stop}")


def zone_of(node):
    return (int(node[1:]) - 1) % ZONES + 1


class Cluster:
    def __init__(self, binary, directory, size):
        self.binary, self.directory, self.base_port = binary, directory, free_ports()
        self.members = [f"n{number + 1}" for number in range(size)]
        self.nodes_created = size
        # The nodes that a fault affects at the moment. Commands avoid them, as an operator would.
        self.impaired = set()
        # Every write acknowledged before this time has reached all its replicas.
        self.converged_at = 0.0
        # True while the cluster is slow to converge. The writers wait meanwhile, but the bulk load continues.
        self.is_catching_up = False
        layout = f"--nodes {size} --zones {min(size, ZONES)} --engine rocksdb --base-port {self.base_port}"
        ports = f"--base-http {self.base_port + NODES_MAX} --base-redis {self.base_port + 2 * NODES_MAX}"
        self.dev("--detach", *layout.split(), *ports.split())
        self.token = (directory / "http.token").read_text().strip()

    def run(self, *words, stdout=subprocess.PIPE):
        """Runs a command, and returns its last line of JSON."""
        command = [self.binary, "--output", "json", *map(str, words)]
        done = subprocess.run(command, stdout=stdout, stderr=subprocess.PIPE, text=True, timeout=3 * DEADLINE)
        if done.returncode != 0:
            output = f"{done.stdout or ''} {done.stderr}".strip()[-1000:]
            raise Failed(f"`quorate {' '.join(command[3:])}` exited with {done.returncode}: {output}")
        return json.loads(done.stdout.splitlines()[-1]) if done.stdout else None

    def dev(self, *words):
        return self.run("dev", *words, "--dir", self.directory)

    def cli(self, *words, **options):
        """Runs a command through a healthy member."""
        node = random.choice([node for node in self.members if node not in self.impaired])
        address = f"127.0.0.1:{self.base_port + int(node[1:]) - 1}"
        return self.run("--profile", self.directory / "client.toml", "--node", address, *words, **options)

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

    def home(self, node):
        return self.directory / f"node{node[1:]}"

    def log(self, node):
        return (self.home(node) / "node.log").read_text(errors="replace")

    def process(self, node):
        """Returns the node's directory in /proc."""
        return Path("/proc", (self.home(node) / "node.pid").read_text().strip())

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
        config = self.home(node) / "node.toml"
        config.write_text(f'tombstone_age = "{TOMBSTONE_AGE}s"\n{config.read_text()}')
        self.start(node)

    def add_node(self):
        """Starts a node that is not in the ring yet."""
        node = self.dev("add")["node"]
        self.nodes_created += 1
        self.shorten_tombstone_age(node)
        return node

    def connect(self, node, timeout):
        return http.client.HTTPConnection("127.0.0.1", self.base_port + NODES_MAX + int(node[1:]) - 1, timeout=timeout)

    def page(self, node, path, timeout=10):
        try:
            with closing(self.connect(node, timeout)) as connection:
                connection.request("GET", path)
                return connection.getresponse().read().decode()
        except (OSError, http.client.HTTPException) as error:
            raise Failed(f"{node} does not serve {path}: {error}") from error

    def unreachable_nodes(self):
        """Returns the members that a healthy member cannot reach."""
        witness = next(node for node in self.members if node not in self.impaired)
        return set(re.findall(r"\bn\d+", self.page(witness, "/health/quorum").partition("unreachable:")[2]))

    def metrics(self, node, timeout=10):
        """Returns the node's metrics without their prefix: each series, and under its bare name the sum of all."""
        text = self.page(node, "/metrics", timeout)
        metrics = defaultdict(float)
        for name, labels, value in re.findall(r"^quorate_(\w+)(\{.*\})? (\S+)$", text, re.M):
            for series in {name, name + labels}:
                metrics[series] += float(value)
        return metrics

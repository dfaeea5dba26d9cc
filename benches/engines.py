#!/usr/bin/env python3
"""Measures the storage engines. README.md explains the figures.

Takes `quorate` from $QUORATE or PATH, and `quorate-bench` and `examples/fill` from beside it."""

import argparse
import contextlib
import http.client
import math
import os
import random
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter, defaultdict
from pathlib import Path

from bulk import peak_mib, timed, write_documents
from local import QUORATE, Cluster, run

FILL = os.path.join(os.path.dirname(QUORATE), "examples/fill")
VALUE_BYTES = 1000
VALUES = [random.Random(number).randbytes(VALUE_BYTES) for number in range(4096)]
CLIENTS = 16
DROPPED_SHARE = 0.05
WORKLOADS = {"put": "puts/s", "get": "gets/s", "a": "half of each, operations/s"}


def table_megabytes(cluster):
    """Returns the size of the first node's SSTables. The write-ahead log does not grow with the data."""
    files = (cluster.home(1) / "data/engine").rglob("*")
    return sum(file.stat().st_size for file in files if file.suffix == ".sst" or file.parent.name == "tables") / 1e6


def compare(options):
    contenders = {"fjall": ("--engine fjall", QUORATE), "RocksDB": ("--engine rocksdb", QUORATE)}
    if options.baseline:
        contenders[run(options.baseline, "--version").strip()] = ("", options.baseline)
    rows = defaultdict(lambda: defaultdict(list))
    with tempfile.TemporaryDirectory(prefix="quorate-engines-") as directory, contextlib.chdir(directory):
        # Alternate between the engines, so that changes in machine speed affect them equally.
        for name, (flags, program) in [*contenders.items()] * options.rounds:
            with Cluster(flags, binary=program) as cluster:
                for workload, label in WORKLOADS.items():
                    figures = cluster.load(f"--workload {workload} --records {options.records} --duration {options.seconds}s")
                    rows[label][name].append(figures["ops_per_second"])
        write_documents(options.documents)
        for name, (flags, program) in contenders.items():
            with Cluster(f"--nodes 1 {flags}", binary=program) as cluster:
                took = timed(f"{name}, import", cluster.run, "import default input.jsonl --key id")
                rows["import into one node, keys/s"][name].append(options.documents / took)
                cluster.run("compact")
                # Restart, so that files made obsolete by compaction are deleted.
                for action in ("stop", "start", "stop"):
                    cluster.dev(f"node {action} n1")
                rows[f"MB for {options.documents:,} JSON documents, compacted"][name].append(table_megabytes(cluster))
    print(f"| | {' | '.join(contenders)} | RocksDB ÷ fjall |\n|---|{'--:|' * (len(contenders) + 1)}")
    for label, runs in rows.items():
        medians = [statistics.median(runs[name]) for name in contenders]
        cells = " | ".join(f"{median:,.{int(median < 100)}f}" for median in medians)
        print(f"| {label} | {cells} | {medians[1] / medians[0]:.2f} |")


class Client:
    """An HTTP connection that never retries. Key k must have the value VALUES[k % len(VALUES)]."""

    def __init__(self, cluster):
        self.connection = cluster.connect(timeout=30)
        self.headers = {"Authorization": f"Bearer {cluster.token}"}

    def request(self, method, path, body=None, context=None):
        self.connection.request(method, path, body, self.headers | ({"X-Quorate-Context": context} if context else {}))
        response = self.connection.getresponse()
        body = response.read()
        if response.status >= 300:
            raise OSError(f"{method}: {response.status} {body[:80]}")
        return body, response.headers["X-Quorate-Context"]

    def put(self, bucket, key, context=None):
        self.request("PUT", f"/kv/{bucket}/{key}", VALUES[key % len(VALUES)], context)

    def check(self, key):
        value, context = self.request("GET", f"/kv/default/{key}")
        if value != VALUES[key % len(VALUES)]:
            raise OSError("wrong value")
        return context


class LargeNode:
    """One node whose values do not compress."""

    def __init__(self, cluster, options):
        self.cluster, self.options = cluster, options
        total = int(options.gigabytes * 1e9) // VALUE_BYTES
        self.dropped_keys = int(total * DROPPED_SHARE)
        self.keys = total - self.dropped_keys
        self.latencies = defaultdict(list)  # milliseconds, by the second in which the operation was due
        self.phases, self.errors, self.inserted = [], [], []
        self.stopped = threading.Event()

    def fill(self, bucket, count):
        client = Client(self.cluster)
        for key in range(len(VALUES)):
            client.put(bucket, key)
        self.cluster.dev("node stop n1")
        timed(f"write {count:,} records", run, FILL, f"{self.cluster.home(1)}/data {bucket} {count}")
        timed("start", self.cluster.dev, "node start n1")

    def prepare(self):
        """Writes the data unless an earlier run left it, and returns the name of the bucket to drop."""
        loaded = Path("loaded-keys")
        self.cluster.restart(1, memory=self.options.memory)
        if not loaded.exists():
            self.fill("default", self.keys)
            loaded.write_text(str(self.keys))
        self.keys = int(loaded.read_text())
        bucket = f"dropped-{int(time.time())}"
        self.cluster.run(f"bucket create {bucket}")
        self.fill(bucket, self.dropped_keys)
        return bucket

    def send_requests(self):
        """Reads, updates and inserts keys on a fixed schedule, which avoids coordinated omission."""
        client, pause = Client(self.cluster), CLIENTS / self.options.rate
        due = time.monotonic() + random.uniform(0, pause)
        while not self.stopped.wait(max(0, due - time.monotonic())):
            key, kind = random.randrange(self.keys), random.choice(("read", "read", "update", "insert"))
            try:
                if kind == "read":
                    client.check(key)
                elif kind == "update":
                    client.put("default", key, client.check(key))
                else:
                    key = random.getrandbits(64)
                    client.put("default", key)
                    self.inserted.append(key)
            except (OSError, http.client.HTTPException) as error:
                if self.is_killed:
                    return
                self.errors.append(str(error))
                client = Client(self.cluster)
            self.latencies[int(due - self.began)].append((time.monotonic() - due) * 1000)
            due += pause

    def sample(self):
        memory = peak_mib(self.cluster.process(1).name)
        stalled = self.cluster.metrics(1)["storage_write_stall_seconds_total"]
        return f"{memory} MiB | {self.cluster.metrics(1)['storage_bytes'] / 1e9:.2f} | {stalled:.1f} s"

    def phase(self, label, work, *arguments, then_kill=False):
        """Runs `work` while clients send requests, and prints a row of the table."""
        first, errors = int(time.monotonic() - self.began), len(self.errors)
        self.phases.append((first, label))
        self.stopped.clear()
        self.is_killed = False
        threads = [threading.Thread(target=self.send_requests) for _ in range(CLIENTS)]
        for thread in threads:
            thread.start()
        try:
            took = timed(label, work, *arguments)
            node = self.sample()
            if then_kill:
                self.is_killed = True
                self.cluster.dev("node kill n1")
        finally:
            self.stopped.set()
            for thread in threads:
                thread.join()
            Path("latency.svg").write_text(plot(self.latencies, self.phases))
        times = [ms for second, some in self.latencies.items() if second >= first for ms in some]
        spread = " | ".join(f"{percentile(times, share):.1f}" for share in (0.5, 0.99, 1))
        print(f"| {label} | {took:.0f} s | {len(times):,} | {len(self.errors) - errors} | {spread} | {node} |")

    def write_heavily(self):
        """Writes new keys as fast as the node accepts them."""
        deadline, count = time.monotonic() + self.options.seconds, 0
        with self.cluster.pipe("import default - --format tsv", stdin=subprocess.PIPE, stdout=sys.stderr) as loader:
            while time.monotonic() < deadline:
                count += 1
                loader.stdin.write(f"{deadline}-{count}\t{random.randbytes(VALUE_BYTES // 2).hex()}\n".encode())
        if loader.returncode != 0:
            self.errors.append("the import has failed")

    def drop(self, bucket):
        """Drops the bucket, and waits until three quarters of its space are reclaimed."""
        goal = self.cluster.metrics(1)["storage_bytes"] - self.dropped_keys * VALUE_BYTES * 0.75
        self.cluster.run(f"bucket drop {bucket} --yes")
        deadline = time.monotonic() + self.options.drop_seconds
        while not self.is_reclaimed and time.monotonic() < deadline:
            time.sleep(1)
            self.is_reclaimed = self.cluster.metrics(1)["storage_bytes"] <= goal

    def run(self):
        bucket = self.prepare()
        self.began, self.is_reclaimed = time.monotonic(), False
        print("| | time | operations | failed | median, ms | p99 | longest | peak memory | GB on disk | write stalls |")
        print("|---|" + "--:|" * 9)
        self.phase("mixed load", time.sleep, self.options.seconds)
        self.phase("with an import", self.write_heavily, then_kill=True)
        ready = timed("start after kill -9", self.cluster.dev, "node start n1")
        client, checked = Client(self.cluster), len(self.inserted)
        for key in self.inserted:
            client.check(key)
        self.phase("after kill -9", time.sleep, self.options.seconds)
        self.phase("drop a bucket", self.drop, bucket)
        print(f"\nReady {ready:.1f} s after kill -9, with all {checked:,} acknowledged inserts.")
        print(f"{self.cluster.metrics(1)['storage_tables']:,.0f} SSTables. The plot is {Path('latency.svg').resolve()}.")
        if self.errors:
            print(f"Failed requests: {Counter(self.errors).most_common(5)}")
        if not self.is_reclaimed:
            print("The space of the dropped bucket was not back in time.")
        return self.is_reclaimed and not self.errors


def percentile(values, share):
    return sorted(values)[math.ceil(share * len(values)) - 1]


def plot(latencies, phases):
    """Returns an SVG image of each second's latency, on a logarithmic scale."""
    end = max(latencies, default=0) + 1

    def x(second):
        return round(70 + 800 * second / end, 1)

    def y(ms):
        return round(250 - 50 * math.log10(min(max(ms, 0.1), 30_000)), 1)

    parts = ['<rect width="900" height="350" fill="white"/>']
    for ms in (0.1, 1, 10, 100, 1000, 10_000):
        parts.append(f'<path d="M70 {y(ms)}H870" stroke="#ddd"/>')
        parts.append(f'<text x="64" y="{y(ms) + 4}" text-anchor="end">{ms:,} ms</text>')
    for number, (second, label) in enumerate([*phases, (end, "")]):
        parts.append(f'<path d="M{x(second)} 10V300" stroke="#999"/>')
        parts.append(f'<text x="{x(second) + 4}" y="{18 + number * 14}">{label}</text>')
        parts.append(f'<text x="{x(second)}" y="316" text-anchor="middle">{second} s</text>')
    series = (("longest", 1, "#d55e00"), ("p99", 0.99, "#009e73"), ("median", 0.5, "#0072b2"))
    for number, (name, share, colour) in enumerate(series):
        steps = (
            f"{'L' if second - 1 in latencies else 'M'}{x(second)} {y(percentile(times, share))}"
            for second, times in sorted(latencies.items())
        )
        parts.append(f'<path d="{"".join(steps)}" fill="none" stroke="{colour}"/>')
        parts.append(f'<text x="{380 + 70 * number}" y="340" fill="{colour}">{name}</text>')
    head = '<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 900 350" font-family="sans-serif" font-size="12">'
    return "\n".join([head, *parts, "</svg>\n"])


def large(options):
    options.directory.mkdir(parents=True, exist_ok=True)
    os.chdir(options.directory)
    if Path("quorate-dev").exists() and not Path("loaded-keys").exists():
        sys.exit(f"{Path('quorate-dev').resolve()} is not a completely loaded trial: delete it, or use another directory")
    with Cluster(f"--nodes 1 --engine {options.engine}", work=Path.cwd()) as cluster:
        passed = LargeNode(cluster, options).run()
        cluster.dev("stop")  # so that the next run does not begin with a recovery
    sys.exit(not passed)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    commands = parser.add_subparsers(required=True)
    command = commands.add_parser("compare", help="throughput and disk space of both engines, with small data")
    command.set_defaults(run=compare)
    command.add_argument("--baseline", type=os.path.abspath, help="an older `quorate` to measure too")
    command.add_argument("--rounds", type=int, default=3)
    command.add_argument("--seconds", type=int, default=3, help="of each measurement")
    command.add_argument("--records", type=int, default=10_000)
    command.add_argument("--documents", type=int, default=200_000)
    command = commands.add_parser("large", help="one large node under load, with kill -9 and a dropped bucket")
    command.set_defaults(run=large)
    command.add_argument("directory", type=Path, help="keeps the data, so that another run need not load it again")
    command.add_argument("--gigabytes", type=float, default=40)
    command.add_argument("--engine", default="rocksdb")
    command.add_argument("--memory", default="2GiB")
    command.add_argument("--rate", type=int, default=500, help="operations per second")
    command.add_argument("--seconds", type=int, default=45, help="of each phase")
    command.add_argument("--drop-seconds", type=int, default=600, help="the longest wait for the dropped bucket's space")
    options = parser.parse_args()
    sys.stdout.reconfigure(line_buffering=True)
    options.run(options)


if __name__ == "__main__":
    main()

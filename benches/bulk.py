#!/usr/bin/env python3
"""Measures how fast three nodes import, back up, restore, rebuild and move data, compared with Valkey.

With --gigabytes, it takes large nodes through an import, overwrites, expiry, a rebuild and a join instead,
and checks every value. README.md explains the figures.

Takes `quorate` from $QUORATE or PATH, `quorate-bench` from beside it, and Valkey's programs from PATH.
Keeps its data in $TMPDIR."""

import argparse
import base64
import contextlib
import json
import math
import os
import random
import re
import shutil
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from local import Cluster, run

VALKEY_PORTS = (7500, 7501, 7502)
VALUE_BYTES = 10_000


def wait_until(is_done):
    while not is_done():
        time.sleep(0.2)


def timed(label, work, *arguments):
    began = time.monotonic()
    work(*arguments)
    took = time.monotonic() - began
    print(f"{label}: {took:.1f} s", file=sys.stderr)
    return took


def peak_mib(pid):
    return int(re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[1]) >> 10


def lose_disk(cluster):
    cluster.dev("node kill n3")
    shutil.rmtree(cluster.home(3) / "data")
    cluster.dev("node start n3")
    time.sleep(1)  # Give the node time to learn from its peers that it has lost data.


def rebuild(cluster):
    lose_disk(cluster)
    wait_until(lambda: not cluster.metrics(3)["rebuilding"])


def join(cluster):
    cluster.run("ring stage join n4")
    cluster.run("ring commit", json.loads(cluster.run("-o json ring plan"))["digest"])
    cluster.run("ring wait --timeout 24h")


def write_documents(count):
    """Writes documents of about 200 bytes: as JSON lines, and as commands for Valkey."""
    rng = random.Random(0)
    streets = [rng.randbytes(5).hex() for _ in range(4096)]
    with open("input.jsonl", "w") as lines, open("input.resp", "w") as commands:
        for number in range(count):
            key = f"order-{number}"
            route = " ".join(rng.choices(streets, k=13))
            value = f'{{"id":"{key}","cents":{number % 99991},"paid":true,"route":"{route}"}}'
            lines.write(value + "\n")
            commands.write(f"*3\r\n$3\r\nSET\r\n${len(key)}\r\n{key}\r\n${len(value)}\r\n{value}\r\n")


def mset_keys_per_second(options):
    line = f"{options} -t mset -n 5000 -r 1000000 -d 100 --csv"
    return 10 * float(run("valkey-benchmark", line).splitlines()[-1].split('"')[3])


def measure_quorate(flags):
    with Cluster(flags) as cluster:
        puts = cluster.load("--workload put --duration 5s")["ops_per_second"]
        half_load = f"--workload put --duration 5s --rate {puts / 2:.0f}"
        baseline_p99 = cluster.load(half_load)["latency_us"]["put"]["p99"]
        took = {"load": timed("load", cluster.run, "import default input.jsonl --key id")}
        cluster.converge()
        took["back up"] = timed("back up", cluster.run, "backup saved --bucket default")
        took["rebuild a node"] = timed("rebuild", rebuild, cluster)
        lose_disk(cluster)
        rebuild_p99 = cluster.load(half_load)["latency_us"]["put"]["p99"]
        wait_until(lambda: not cluster.metrics(3)["rebuilding"])
        cluster.dev("add")
        took["add a node"] = timed("join", join, cluster)
    with Cluster(flags) as cluster:
        cluster.run("bucket create redis --mode strong")
        mset = mset_keys_per_second(f"-p {cluster.redis_port()} -a {cluster.token}")
        took["restore"] = timed("restore", cluster.run, "restore saved")
    return took, puts, mset, rebuild_p99 / baseline_p99


def valkey(line):
    return run("valkey-cli", f"-p {VALKEY_PORTS[0]} {line}")


def wait_for_replicas():
    """Returns when both replicas have all earlier writes on their disks."""
    run("valkey-cli", f"-p {VALKEY_PORTS[0]}", "SET barrier 1\nWAITAOF 1 2 0\n")


def measure_valkey():
    with contextlib.ExitStack() as running:

        def start(port):
            line = f"valkey-server --bind 127.0.0.1 --port {port} --dir {tempfile.mkdtemp(dir='.')}"
            line += " --appendonly yes --appendfsync always --repl-diskless-sync-delay 0"
            if port != VALKEY_PORTS[0]:
                line += f" --replicaof 127.0.0.1 {VALKEY_PORTS[0]}"
            server = subprocess.Popen([*line.split(), "--save", ""], stdout=subprocess.DEVNULL)
            running.callback(server.wait)
            running.callback(server.kill)
            ping = f"valkey-cli -p {port} ping".split()
            wait_until(lambda: subprocess.run(ping, capture_output=True).returncode == 0)
            return server

        def pipe():
            with open("input.resp") as commands:
                line = f"valkey-cli -p {VALKEY_PORTS[0]} --pipe"
                subprocess.run(line.split(), stdin=commands, check=True, capture_output=True)
            wait_for_replicas()

        def replace_replica():
            last.kill()
            last.wait()
            start(VALKEY_PORTS[-1])
            wait_for_replicas()

        *_, last = map(start, VALKEY_PORTS)
        wait_for_replicas()
        return {
            "load": timed("Valkey, load", pipe),
            "back up": timed("Valkey, back up", valkey, "--rdb saved.rdb"),
            "rebuild a node": timed("Valkey, rebuild", replace_replica),
        }


def compare(count, flags):
    write_documents(count)
    valkey_times = measure_valkey()
    quorate_times, puts, mset, slowdown = measure_quorate(flags)
    print("| | Quorate | keys/s | ÷ single puts | Valkey |\n|---|--:|--:|--:|--:|")
    for job, took in quorate_times.items():
        rate = count / took * (0.75 if job == "add a node" else 1)  # the share of a fourth node
        peer = f"{valkey_times[job]:.1f} s" if job in valkey_times else ""
        print(f"| {job} | {took:.1f} s | {rate:,.0f} | {rate / puts:.1f} | {peer} |")
    print(f"| `MSET` of ten strong keys | | {mset:,.0f} | {mset / puts:.1f} | |")
    print(f"\n{count:,} documents, {os.path.getsize('input.jsonl') >> 20} MiB. Single puts: {puts:,.0f}/s.")
    print(f"At half that rate, their p99 is {slowdown:.1f} times as high during a rebuild.")


class LargeClusterBenchmark:
    """A benchmark on a large bucket. Its values are incompressible, and can be recomputed for verification.
    """

    def __init__(self, gigabytes):
        self.count = int(gigabytes * 1e9) // VALUE_BYTES
        self.noise = base64.b32encode(random.Random(0).randbytes(10 << 20))
        self.nodes = []

    def value(self, number, version):
        start = (number * 1_000_003 + version * 500_009) % (len(self.noise) - VALUE_BYTES)
        return self.noise[start : start + VALUE_BYTES]

    def raise_memory(self, node):
        self.cluster.restart(node, memory="1GiB")
        self.nodes.append(node)

    def write(self, bucket, every, version):
        line = f"import {bucket} - --format tsv {'--replace' if version else ''}"
        with self.cluster.pipe(line, stdin=subprocess.PIPE, stdout=sys.stderr) as loader:
            for number in range(0, self.count, every):
                loader.stdin.write(b"%d\t%s\n" % (number, self.value(number, version)))
            print(f"the import has used {peak_mib(loader.pid)} MiB", file=sys.stderr)
        if loader.returncode != 0:
            sys.exit("the import has failed")

    def expire(self):
        """Adds 50 % more data with a TTL, and waits until most of its space is reclaimed after expiry."""
        goal = self.cluster.metrics(1)["storage_bytes"] + self.count * VALUE_BYTES / 4

        def is_done(node):
            metrics = self.cluster.metrics(node)
            expired = sum(metrics[f'tombstones{{state="{state}"}}'] for state in ("live", "collected"))
            return expired >= self.count // 2 and metrics["storage_bytes"] <= goal

        self.cluster.run("bucket create brief --ttl 20s")
        self.write("brief", 2, 0)
        deadline = time.monotonic() + 3600
        while not all(map(is_done, self.nodes)):
            if time.monotonic() > deadline:
                sys.exit("the space of the expired values is not back after an hour")
            time.sleep(1)

    def check(self):
        missing = set(range(self.count))
        with self.cluster.pipe("export default", stdout=subprocess.PIPE) as reader:
            for record in map(json.loads, reader.stdout):
                number = int(record["key"])
                values = [sibling["value"].encode() for sibling in record["siblings"]]
                if values == [self.value(number, number % 10 == 0)]:
                    missing.remove(number)
        if missing:
            sys.exit(f"{len(missing):,} keys are missing or wrong, such as {min(missing)}")

    def phase(self, label, work, *arguments):
        """Runs `work` under a light, verified load, and prints a row of the table."""
        runs = []
        with ThreadPoolExecutor() as threads:
            job = threads.submit(timed, label, work, *arguments)
            while not runs or not job.done():
                runs.append(self.cluster.load("--workload a --records 1000 --rate 100 --duration 10s --verify"))
        memory = max(peak_mib(self.cluster.process(node).name) for node in self.nodes)
        disks = ", ".join(f"{self.cluster.metrics(node)['storage_bytes'] / 1e9:.1f}" for node in self.nodes)
        failed = sum(sum(one["errors"].values()) for one in runs)
        # A run reports no latency if all its puts failed.
        p99 = max(one["latency_us"].get("put", {}).get("p99", math.inf) for one in runs) / 1000
        print(f"| {label} | {job.result():.0f} s | {memory} MiB | {disks} | {p99:.0f} ms | {failed} |")

    def run(self, flags):
        print("| | time | peak memory | GB on the nodes | worst p99 of puts | failed requests |")
        print("|---|--:|--:|--:|--:|--:|")
        with Cluster(flags) as self.cluster:
            for node in (1, 2, 3):
                self.raise_memory(node)
            self.phase("load", self.write, "default", 1, 0)
            self.phase("overwrite a tenth", self.write, "default", 10, 1)
            self.phase("add a half that expires, until its space is back", self.expire)
            self.phase("rebuild a node", rebuild, self.cluster)
            self.cluster.dev("add")
            self.raise_memory(4)
            self.phase("add a node", join, self.cluster)
            self.phase("export, and check every value", self.check)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    size = parser.add_mutually_exclusive_group()
    size.add_argument("--keys", type=int, default=2_000_000, help="the documents of the comparison")
    size.add_argument("--gigabytes", type=float, help="the data of each node; needs six times that on disk")
    parser.add_argument("--engine", choices=["fjall", "rocksdb"], help="by default, that of `quorate dev`")
    options = parser.parse_args()
    flags = f"--engine {options.engine}" if options.engine else ""
    sys.stdout.reconfigure(line_buffering=True)
    with tempfile.TemporaryDirectory(prefix="quorate-bulk-") as directory:
        os.chdir(directory)
        if options.gigabytes:
            LargeClusterBenchmark(options.gigabytes).run(flags)
        else:
            compare(options.keys, flags)


if __name__ == "__main__":
    main()

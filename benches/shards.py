#!/usr/bin/env python3
"""Shows how throughput grows with the number of shards, on a machine that has few cores.

Two clusters of three nodes take turns: one with one shard, and one with several. Every shard is capped at a small part
of a core, and has the same number of clients. Needs root, and the CPU controller of cgroup version 1.
Exits with code 1 if a target is missed, or if the measurement is not valid."""

import argparse
import json
import math
import os
import re
import signal
import statistics
import subprocess
import sys
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import NamedTuple

from local import CONFLICT, Cluster, launcher

NODES = (1, 2, 3)
CLIENTS_PER_SHARD = 64
# A write to a strong key costs two to three times as much. With more clients, requests would queue until they time out.
STRONG_WRITERS_PER_SHARD = 16
RECORDS = 5000
PERIOD_US = 20_000
# The first second has no caps, because its report is the first sign that the load has begun.
WARM_UP_SECONDS = 3
SAMPLE_SECONDS = 0.25

# The targets. Throughput must reach this share of perfect scaling: three times with four shards.
EFFICIENCY_MIN = 0.75
CPU_RATIO_MAX = 1.3
# Whether a write to a strong key is forwarded depends on the node that its client happens to use.
FORWARDED_NOISE_PERCENT = 3
# A node that uses less of its cap was limited by something else.
CAP_USED_MIN_PERCENT = 85

ROWS = {
    "QUIC put": ("quic", "put"),
    "QUIC get": ("quic", "get"),
    "HTTP put": ("http", "put"),
    "HTTP get": ("http", "get"),
    "Redis SET": ("redis", "put"),
    "Redis GET": ("redis", "get"),
}
LIMITS = """\
Caps show whether the work divides among the shards without growing. They cannot show contention between threads that
run at the same time, the effects of NUMA, or the limits of a disk and a network card that all shards share."""


class Round(NamedTuple):
    rate: float
    cpu_us: float
    failed: int
    forwarded: float
    cap_used: float
    throttled: float
    generator_busy: float
    is_generator_limited: bool


LINES = {
    "rate": ("op/s", ",.0f"),
    "cpu_us": ("µs of CPU per op", ",.0f"),
    "failed": ("failed", ".0f"),
    "forwarded": ("% forwarded", ".1f"),
    "cap_used": ("% of the cap used", ".0f"),
    "throttled": ("% of periods throttled", ".0f"),
    "generator_busy": ("% generator busy", ".0f"),
}


def cpu_controller():
    for line in Path("/proc/mounts").read_text().splitlines():
        _, path, kind, options, *_ = line.split()
        if kind == "cgroup" and "cpu" in options.split(",") and os.access(path, os.W_OK):
            return Path(path)
    sys.exit(
        "cannot cap the shards, so nothing was started: run this as root, on a machine that has mounted the CPU "
        "controller of cgroup version 1. Version 2 is not supported"
    )


class Cgroup:
    def __init__(self, path, cores, cleanup):
        self.path, self.cores = path, cores
        path.mkdir()
        cleanup.callback(self.remove)
        (path / "cpu.cfs_period_us").write_text(str(PERIOD_US))

    def remove(self):
        def is_removed():
            with suppress(OSError):  # A killed thread stays in its cgroup until it has ended.
                self.path.rmdir()
            return not self.path.exists()

        launcher.eventually(f"{self.path} is removed", is_removed)

    def set_cap(self, is_capped):
        (self.path / "cpu.cfs_quota_us").write_text(str(round(self.cores * PERIOD_US) if is_capped else -1))

    def add_thread(self, thread):
        (self.path / "tasks").write_text(thread)

    def periods(self):
        """Returns the number of periods in which the group has run, and of those in which it reached its cap."""
        counts = dict(map(str.split, (self.path / "cpu.stat").read_text().splitlines()))
        return int(counts["nr_periods"]), int(counts["nr_throttled"])


class CappedNode:
    """A cgroup for the whole process, and within it one for each shard.

    Threads that belong to no shard, such as RocksDB's, count only towards the cap of the process. A node with one shard
    does not mark its threads, so that cap is its only one."""

    def __init__(self, path, shards, cap, cleanup):
        self.whole = Cgroup(path, shards * cap, cleanup)
        self.shards = [Cgroup(path / str(shard), cap, cleanup) for shard in range(shards) if shards > 1]
        self.process, self.placed = None, {}

    def place_threads(self):
        """Threads start on demand, in the cgroup of their creator, so this must be repeated."""
        for thread in (self.process / "task").iterdir():
            with suppress(FileNotFoundError, ProcessLookupError):
                shard = re.search(r"/(\d+)$", (thread / "comm").read_text())
                group = self.shards[int(shard[1])] if shard and self.shards else self.whole
                if self.placed.get(thread.name) is not group:
                    group.add_thread(thread.name)
                    self.placed[thread.name] = group

    def set_caps(self, is_capped):
        for group in [self.whole, *self.shards]:
            group.set_cap(is_capped)

    def cpu_seconds(self):
        # The clock that clock_getcpuclockid(3) returns. The ticks in /proc are too coarse for such small caps.
        return time.clock_gettime(~int(self.process.name) << 3 | 2)


class Side:
    """One of the two clusters."""

    def __init__(self, options, shards, cgroup, cleanup):
        self.options, self.shards = options, shards
        # The cgroups come first, so that they are removed after their processes have been killed.
        self.nodes = [CappedNode(Path(f"{cgroup}-n{node}"), shards, options.cap, cleanup) for node in NODES]
        self.cluster = Cluster(f"--shards {shards}" if shards > 1 else "", binary=options.quorate, nodes_max=len(NODES))
        cleanup.callback(self.cluster.close)
        for number, node in zip(NODES, self.nodes):
            # The default depends on the machine's cores, of which a capped shard gets less than one.
            self.cluster.restart(number, threads=shards)
            node.process = self.cluster.process(number)
            node.place_threads()
            if not set(node.shards) <= set(node.placed.values()):
                sys.exit(f"cannot cap the shards of n{number}, because the names of their threads do not end in /SHARD")
        self.cluster.converge()
        for bucket, mode in [("quic", "siblings"), ("http", "siblings"), ("redis", "strong")]:
            self.cluster.retry(f"bucket create {bucket} --mode {mode}", tolerated=[CONFLICT])
        self.cluster.converge()
        # Create the records now, because the first write to a strong key is never forwarded.
        for protocol in ("quic", "http", "redis"):
            command = self.command(protocol, "get", "--duration 100ms")
            subprocess.run(command, env=self.cluster.environment(), check=True, capture_output=True)

    def command(self, protocol, workload, timing):
        cluster, target = self.cluster, "quorate"
        bucket = "" if protocol == "redis" else f"--bucket {protocol}"
        if protocol != "quic":
            port = cluster.http_port if protocol == "http" else cluster.redis_port
            target = f"{protocol}://:{cluster.token}@" + ",".join(f"127.0.0.1:{port(node)}" for node in NODES)
        clients = STRONG_WRITERS_PER_SHARD if (protocol, workload) == ROWS["Redis SET"] else CLIENTS_PER_SHARD
        line = (
            f"run --target {target} {bucket} --workload {workload} --records {RECORDS} --key-dist uniform "
            f"--clients {clients * self.shards * len(NODES)} {timing}"
        )
        return [self.options.bench, *line.split()]

    def requests(self):
        """Returns the number of all requests so far, and of the forwarded ones."""
        pages = [self.cluster.metrics(node) for node in NODES]
        return [sum(page.get(name, math.nan) for page in pages) for name in ("requests_total", "requests_forwarded_total")]

    def sample(self):
        """Returns the time, the CPU time of all nodes, and the periods of each node's cgroups."""
        for node in self.nodes:
            node.place_threads()
        periods = [[group.periods() for group in [node.whole, *node.shards]] for node in self.nodes]
        return time.time(), sum(node.cpu_seconds() for node in self.nodes), periods

    def measure(self, protocol, workload):
        results, samples, before = self.cluster.work / "results.json", [], self.requests()
        timing = f"--warm-up {WARM_UP_SECONDS}s --duration {self.options.seconds}s"
        command = [*self.command(protocol, workload, timing), "--json", results]
        pipes = {"stdout": subprocess.DEVNULL, "stderr": subprocess.PIPE, "text": True}
        load = subprocess.Popen(command, env=self.cluster.environment(), **pipes)
        # The load generator first reads all records, which would be slow under the caps.
        output = ""
        while "errors:" not in output and (line := load.stderr.readline()):
            output += line
        for node in self.nodes:
            node.set_caps(True)
        while load.poll() is None:
            samples.append(self.sample())
            with suppress(subprocess.TimeoutExpired):
                output += load.communicate(timeout=SAMPLE_SECONDS)[1]
        for node in self.nodes:
            node.set_caps(False)
        if load.returncode != 0:
            sys.exit(f"the load generator has failed:\n{output}")
        requests, forwarded = (now - earlier for now, earlier in zip(self.requests(), before))
        run = json.loads(results.read_text())
        measured = [it for it in samples if 0 <= it[0] - run["measured_from_unix"] <= run["seconds"]]
        if len(measured) < 2 or measured[0] is samples[0]:
            sys.exit("the machine is too busy to cap and sample the nodes in time; stop its other programs")
        first, *_, last = measured
        cores = (last[1] - first[1]) / (last[0] - first[0])
        return Round(
            rate=run["ops_per_second"],
            cpu_us=1e6 * cores / run["ops_per_second"] if run["ops_per_second"] else math.inf,
            failed=sum(run["errors"].values()),
            forwarded=100 * forwarded / (requests - RECORDS),
            cap_used=100 * cores / sum(node.whole.cores for node in self.nodes),
            throttled=100 * statistics.mean(map(throttled_share, first[2], last[2])),
            generator_busy=100 * run["generator_busy"],
            is_generator_limited=run["generator_limited"],
        )


def throttled_share(before, after):
    """Returns the share of periods in which a node reached its cap, or its average shard did, whichever is higher."""
    whole, *shards = ((now[1] - then[1]) / max(now[0] - then[0], 1) for then, now in zip(before, after))
    return max(whole, statistics.mean(shards or [0]))


def median(rounds, field):
    return statistics.median(getattr(it, field) for it in rounds)


def ratio(one, many, field):
    return median(many, field) / (median(one, field) or math.nan)


def print_row(name, one, many):
    print(name)
    for field, (label, form) in LINES.items():
        if field != "forwarded" or not name.startswith("QUIC"):
            sides = [[getattr(it, field) for it in rounds] for rounds in (one, many)]
            ranges = [f"{statistics.median(side):{form}} ({min(side):{form}} to {max(side):{form}})" for side in sides]
            factor = f"{ratio(one, many, field):.2f}" if field in ("rate", "cpu_us") else ""
            print(f"  {label:24}{ranges[0]:>26}{ranges[1]:>26}{factor:>7}", flush=True)


def verdicts(name, one, many, shards):
    """Yields whether each target of a row is met, and its description."""
    if name.startswith("QUIC"):
        rate, cpu, rate_min = ratio(one, many, "rate"), ratio(one, many, "cpu_us"), EFFICIENCY_MIN * shards
        yield rate >= rate_min, f"{name} has {rate:.2f} times the throughput (at least {rate_min:g})"
        yield cpu <= CPU_RATIO_MAX, f"{name} takes {cpu:.2f} times the CPU time (at most {CPU_RATIO_MAX})"
    else:
        before, after = median(one, "forwarded"), median(many, "forwarded")
        text = f"{name} forwards {after:.1f} % (at most {FORWARDED_NOISE_PERCENT} points above {before:.1f} %)"
        yield after <= before + FORWARDED_NOISE_PERCENT, text


def doubts(name, one, many):
    """Yields the reasons why a row may not show what the shards can do."""
    if any(it.is_generator_limited for it in one + many):
        yield f"{name}: the load generator was a bottleneck"
    if not all(it.throttled for it in one + many):
        yield f"{name}: the kernel throttled no thread in some round"
    # This would flatter the ratio. If several shards cannot use their caps, that is a result.
    if median(one, "cap_used") < CAP_USED_MIN_PERCENT:
        yield f"{name}: one shard was not limited by its cap; use a quieter machine, or a lower --cap"
    if failed := sum(it.failed for it in one + many):
        yield f"{name}: {failed:,} requests failed"


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--shards", type=int, choices=[1, 2, 4, 8, 16], default=4, help="default: 4")
    parser.add_argument("--cap", type=float, default=0.05, help="cores for each shard, at least 0.05 (the default)")
    parser.add_argument("--rounds", type=int, default=3, help="default: 3")
    parser.add_argument("--seconds", type=int, default=5, help="measured in each round (default: 5)")
    parser.add_argument("quorate", type=os.path.abspath)
    parser.add_argument("bench", type=os.path.abspath, metavar="quorate-bench")
    options = parser.parse_args()
    if options.cap < 0.05 or options.rounds < 1 or options.seconds < 1:
        parser.error("--cap must be at least 0.05, and --rounds and --seconds at least 1")
    cgroup = cpu_controller() / f"quorate-shards-{os.getpid()}"
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    targets, problems = [], []
    with ExitStack() as cleanup:
        one, many = Side(options, 1, f"{cgroup}-a", cleanup), Side(options, options.shards, f"{cgroup}-b", cleanup)
        print(f"Each shard has {options.cap} cores and {CLIENTS_PER_SHARD} clients ({STRONG_WRITERS_PER_SHARD} for SET).")
        print("Medians and ranges of the rounds:")
        print(f"{'1 shard':>52}{f'{options.shards} shards':>26}{'ratio':>7}", flush=True)
        for name, load in ROWS.items():
            rounds = {one: [], many: []}
            for number in range(options.rounds):
                for side in (many, one) if number % 2 else (one, many):
                    rounds[side].append(side.measure(*load))
            print_row(name, *rounds.values())
            targets += verdicts(name, *rounds.values(), options.shards)
            problems += doubts(name, *rounds.values())
    print()
    for is_met, text in targets:
        print(f"{'met' if is_met else 'MISSED':9}{text}")
    for text in problems:
        print(f"INVALID  {text}")
    if not problems:
        print("valid    the caps limited the nodes, the load generator had time to spare, and no request failed")
    print(f"\n{LIMITS}")
    return 0 if all(is_met for is_met, _ in targets) and not problems else 1


sys.exit(main())

#!/usr/bin/env python3
"""Compares the throughput of two builds, in alternating rounds on two clusters of three nodes with RocksDB.

Each argument after the binaries is a row: options of `quorate-bench run`, such as "--workload a --clients 512".
Takes `quorate-bench` from beside $QUORATE, or from PATH."""

import argparse
import statistics

from local import Cluster, launcher

COLUMNS = {"op/s": ",.0f", "µs of CPU": ".0f", "p99.9 ms": ".1f", "reads": ".2f", "failed": ".0f"}


def total(cluster, metric):
    return sum(cluster.metrics(node).get(metric, 0) for node in (1, 2, 3))


def measure(cluster, options):
    """Runs one round, and waits for its compactions, so that they do not slow down the other cluster."""
    before = [total(cluster, metric) for metric in ("storage_reads_total", "requests_total")]
    run = cluster.load(options)
    reads, requests = total(cluster, "storage_reads_total") - before[0], total(cluster, "requests_total") - before[1]
    launcher.eventually("compactions end", lambda: total(cluster, "storage_pending_compaction_bytes") == 0, 600)
    p999 = max(latency["p999"] for latency in run["latency_us"].values() if latency and latency.get("count"))
    return run["ops_per_second"], run["cpu_us_per_op"], p999 / 1000, reads / requests, sum(run["errors"].values())


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--records", type=int, default=300_000)
    parser.add_argument("--value-bytes", type=int, default=1000)
    parser.add_argument("--key-dist", default="zipf")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=int, default=30)
    parser.add_argument("old")
    parser.add_argument("new")
    parser.add_argument("rows", nargs=argparse.REMAINDER)
    options = parser.parse_args()
    data = f"--records {options.records} --value-bytes {options.value_bytes} --key-dist {options.key_dist}"
    with Cluster("--engine rocksdb", binary=options.old) as old, Cluster("--engine rocksdb", binary=options.new) as new:
        for cluster in (old, new):
            measure(cluster, f"{data} --workload a --duration 5s")
        for row in options.rows or ["--workload a", "--workload c"]:
            rounds = {old: [], new: []}
            for number in range(options.rounds):
                for cluster in (new, old) if number % 2 else (old, new):
                    rounds[cluster].append(measure(cluster, f"{data} {row} --duration {options.seconds}s --warm-up 1s"))
            print(row)
            for (label, form), *sides in zip(COLUMNS.items(), zip(*rounds[old]), zip(*rounds[new])):
                before, after = map(statistics.median, sides)
                ranges = [f"{statistics.median(side):{form}} ({min(side):{form}} to {max(side):{form}})" for side in sides]
                ratio = f"{after / before:.2f}" if before else ""
                print(f"  {label:10}{ranges[0]:>28}{ranges[1]:>28}{ratio:>7}", flush=True)


main()

#!/usr/bin/env python3
"""Measures two sites of three nodes, 80 ms of round trip apart. README.md explains the figures.

Takes `quorate` from $QUORATE or PATH, and `quorate-bench` from beside it. Runs in a network namespace
of its own, where it can count bytes. Needs `unshare`, `ip` and `nft`, and root or user namespaces."""

import argparse
import json
import os
import statistics
import sys
import time

from local import Cluster, run

ROUND_TRIP_MS = 80
TWO_SITES = f"--sites eu=3,us=3 --delay {ROUND_TRIP_MS // 2}ms"
VALUE_BYTES = 10_000
COUNTER = """table ip sites {
    chain out {
        type filter hook output priority 0
        udp sport %d-%d udp dport %d-%d counter
    }
}"""


def puts(cluster, options):
    """Runs puts through eu, and returns the figures of the load generator."""
    figures = cluster.load(f"--workload put {options}")
    if figures["errors"]:
        sys.exit(f"puts have failed, so the machine is too busy: {figures['errors']}")
    return figures


def latency(cluster, args, more=""):
    """Returns p50 and p99 in milliseconds. They count from the start of each put, not from its schedule."""
    figures = puts(cluster, f"--records 1000 --rate {args.rate} --warm-up 1s --duration {args.seconds}s {more}")
    return [figures["service_us"][quantile] / 1000 for quantile in ("p50", "p99")]


def latencies(args):
    one, local, everywhere = [], [], []
    for _ in range(args.rounds):
        with Cluster("--nodes 3") as cluster:
            one.append(latency(cluster, args))
        with Cluster(TWO_SITES) as cluster:
            local.append(latency(cluster, args))
            everywhere.append(latency(cluster, args, "--sites all"))
    for name, rounds in ("one site", one), ("two sites, local", local), ("--sites all", everywhere):
        p50, p99 = map(statistics.median, zip(*rounds))
        print(f"put, {name}: p50 {p50:.1f} ms, p99 {p99:.1f} ms")
    ratios = sorted(two[1] / single[1] for two, single in zip(local, one))
    print(f"local p99 / one site's: {statistics.median(ratios):.2f} ({ratios[0]:.2f} to {ratios[-1]:.2f})")


def bulk_load(cluster, prefix, keys, size):
    """Writes new keys through eu, with random values."""
    lines = (f"{prefix}{key}\t{os.urandom(size // 2).hex()}\n" for key in range(keys))
    cluster.run("import default - --format tsv --timeout 1m", input="".join(lines))


def cross_site_bytes():
    """Returns the bytes that the nodes of eu have sent to those of us."""
    words = run("nft", "list table ip sites").split()
    return int(words[words.index("bytes") + 1])


def traffic(cluster, args):
    run("nft", "-f -", COUNTER % tuple(map(cluster.quic_port, (1, 3, 4, 6))))
    before = cross_site_bytes()
    bulk_load(cluster, "large", args.values, VALUE_BYTES)
    cluster.converge()
    ratio = (cross_site_bytes() - before) / (args.values * VALUE_BYTES)
    print(f"bytes to the other site for each byte written, in {args.values} values of 10 kB: {ratio:.2f}")


def catch_up(cluster, args):
    cluster.dev("cut --site us")
    # Wait for failure detection, or the first writes would stay buffered and bypass anti-entropy.
    while cluster.run("cluster status --output json").count('"state":"down"') < 3:
        time.sleep(0.5)
    bulk_load(cluster, "small", args.keys, 100)
    cluster.dev("heal")
    began = time.monotonic()
    cluster.converge()
    seconds = time.monotonic() - began
    print(f"catch-up of {args.keys} keys of 100 B: {seconds:.1f} s, {args.keys / seconds:.0f} keys/s")
    records = json.loads(cluster.run("verify --output json --timeout 10m"))["records"]
    if records < 6 * args.keys:
        sys.exit(f"the sites were not equal: all nodes together have only {records} records")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3, help="rounds for latency; medians are printed")
    parser.add_argument("--seconds", type=int, default=6, help="length of each measurement of latency")
    parser.add_argument("--rate", type=int, default=300, help="puts a second, for latency")
    parser.add_argument("--values", type=int, default=2_000, help="values of 10 kB, for the bytes")
    parser.add_argument("--keys", type=int, default=100_000, help="keys that are written during the network partition")
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if not args.inside:
        unshare = ["unshare", "--map-root-user", "--net"]
        os.execvp("unshare", [*unshare, sys.executable, *sys.argv, "--inside"])
    sys.stdout.reconfigure(line_buffering=True)
    run("ip", "link set lo mtu 1500 up")
    latencies(args)
    with Cluster(TWO_SITES) as cluster:
        traffic(cluster, args)
        catch_up(cluster, args)


if __name__ == "__main__":
    main()

#!/usr/bin/env python3
"""Measures two sites of three nodes, 80 ms of round trip apart. README.md explains the figures.

Takes `quorate` from $QUORATE or PATH, and `quorate-bench` from beside it. Runs in a network namespace
of its own, where it can count bytes. Needs `unshare`, `ip` and `nft`, and root or user namespaces."""

import argparse
import json
import os
import statistics
import sys
import tempfile
import time

from local import BENCH, QUORATE, cluster, converge, run

ROUND_TRIP_MS = 80
TWO_SITES = f"--sites eu=3,us=3 --delay {ROUND_TRIP_MS // 2}ms"
VALUE_BYTES = 10_000
# `quorate dev` gives its nodes the ports from 7400 on.
COUNTER = """table ip sites {
    chain out {
        type filter hook output priority 0
        udp sport 7400-7402 udp dport 7403-7405 counter
    }
}"""


def puts(options):
    """Runs puts through eu, and returns the figures of the load generator."""
    line = f"run --profile quorate-dev/client.toml --workload put --key-dist uniform --json - {options}"
    figures = json.loads(run(BENCH, line))
    if figures["errors"]:
        sys.exit(f"puts have failed, so the machine is too busy: {figures['errors']}")
    return figures


def latency(args, more=""):
    """Returns p50 and p99 in milliseconds. They count from the start of each put, not from its schedule."""
    figures = puts(f"--records 1000 --rate {args.rate} --warm-up 1s --duration {args.seconds}s {more}")
    return [figures["service_us"][quantile] / 1000 for quantile in ("p50", "p99")]


def latencies(args):
    one, local, everywhere = [], [], []
    for _ in range(args.rounds):
        with cluster("--nodes 3"):
            one.append(latency(args))
        with cluster(TWO_SITES):
            local.append(latency(args))
            everywhere.append(latency(args, "--sites all"))
    for name, rounds in ("one site", one), ("two sites, local", local), ("--sites all", everywhere):
        p50, p99 = map(statistics.median, zip(*rounds))
        print(f"put, {name}: p50 {p50:.1f} ms, p99 {p99:.1f} ms")
    ratios = sorted(two[1] / single[1] for two, single in zip(local, one))
    print(f"local p99 / one site's: {statistics.median(ratios):.2f} ({ratios[0]:.2f} to {ratios[-1]:.2f})")


def bulk_load(prefix, keys, size):
    """Writes new keys through eu, with random values."""
    lines = (f"{prefix}{key}\t{os.urandom(size // 2).hex()}\n" for key in range(keys))
    run(QUORATE, "import default - --format tsv --timeout 1m", "".join(lines))


def cross_site_bytes():
    """Returns the bytes that the nodes of eu have sent to those of us."""
    words = run("nft", "list table ip sites").split()
    return int(words[words.index("bytes") + 1])


def traffic(args):
    before = cross_site_bytes()
    bulk_load("large", args.values, VALUE_BYTES)
    converge()
    ratio = (cross_site_bytes() - before) / (args.values * VALUE_BYTES)
    print(f"bytes to the other site for each byte written, in {args.values} values of 10 kB: {ratio:.2f}")


def catch_up(args):
    run(QUORATE, "dev cut --site us")
    # Wait for failure detection, or the first writes would stay buffered and bypass anti-entropy.
    while run(QUORATE, "cluster status --output json").count('"state":"down"') < 3:
        time.sleep(0.5)
    bulk_load("small", args.keys, 100)
    run(QUORATE, "dev heal")
    began = time.monotonic()
    converge()
    seconds = time.monotonic() - began
    print(f"catch-up of {args.keys} keys of 100 B: {seconds:.1f} s, {args.keys / seconds:.0f} keys/s")
    records = json.loads(run(QUORATE, "verify --output json --timeout 10m"))["records"]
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
    os.environ.pop("QUORATE_PROFILE", None)
    run("ip", "link set lo mtu 1500 up")
    run("nft", "-f -", COUNTER)
    with tempfile.TemporaryDirectory() as directory:
        os.chdir(directory)
        latencies(args)
        with cluster(TWO_SITES):
            traffic(args)
            catch_up(args)


if __name__ == "__main__":
    main()

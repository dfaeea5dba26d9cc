#!/usr/bin/env python3
"""Runs a large cluster of real processes: measures its idle nodes, and replaces a tenth of them under a verified load.

Takes `quorate` from $QUORATE or PATH, and `quorate-bench` from beside it."""

import argparse
import concurrent.futures
import json
import os
import sys
import time

from local import CONFLICT, Cluster


def query_json(cluster, line):
    return json.loads(cluster.retry(f"{line} --output json"))


def cpu_seconds(cluster, node):
    fields = (cluster.process(node) / "stat").read_text().rsplit(")", 1)[1].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def idle_cost(cluster, nodes):
    """Prints what the average idle node costs, and returns its share of a core."""
    numbers = range(1, nodes + 1)
    time.sleep(20)
    began = time.monotonic()
    before = sum(cpu_seconds(cluster, node) for node in numbers)
    time.sleep(30)
    share = (sum(cpu_seconds(cluster, node) for node in numbers) - before) / (time.monotonic() - began) / nodes
    peers = sum(cluster.page(node, "/metrics").count("\nquorate_quic_rtt_seconds{") for node in numbers) / nodes
    print(f"{nodes} nodes: an idle node takes {share:.2%} of a core, and is connected to {peers:.1f} peers")
    return share


def verified_load(cluster, label, args):
    options = f"--records {args.records} --rate {args.rate} --duration {args.seconds}s --clients 4"
    figures = cluster.load(f"--workload a --verify {options}")
    p99 = figures["latency_us"]["put"]["p99"] / 1000
    print(f"{label}: {figures['ops']} operations, {figures['lost']} lost, errors {figures['errors']}, p99 of puts {p99:.0f} ms")


def victims(cluster, count):
    """Returns nodes that share no partition, so that killing them leaves every partition a quorum."""
    partitions = [set(partition["replicas"][:3]) for partition in query_json(cluster, "ring show")["partitions"]]
    chosen = set()
    # Prefer high-numbered nodes, because the client's profile starts with the first ones.
    for name in sorted(set.union(*partitions), key=lambda name: -int(name[1:])):
        if len(chosen) < count and not any(name in owners and owners & chosen for owners in partitions):
            chosen.add(name)
    return sorted(chosen)


def replace_a_tenth(cluster, args):
    dead = victims(cluster, args.nodes // 10)
    began = time.monotonic()
    for name in dead:
        cluster.dev(f"node kill {name[1:]}")
    new = [f"n{args.nodes + number + 1}" for number in range(len(dead))]
    for _ in new:
        cluster.dev("add")
    while sum(node["state"] == "down" for node in query_json(cluster, "cluster status")["nodes"]) < len(dead):
        time.sleep(1)
    cluster.retry(f"ring stage join {' '.join(new)} --timeout 1m")
    for name in dead:
        cluster.retry(f"ring stage remove {name} --dead --timeout 1m")
    cluster.retry(f"ring commit {query_json(cluster, 'ring plan')['digest']} --timeout 1m", [CONFLICT])
    cluster.retry("ring wait")
    members = {name for partition in query_json(cluster, "ring show")["partitions"] for name in partition["replicas"]}
    if members & set(dead) or not members >= set(new):
        sys.exit("the ring has not changed as staged")
    print(f"{len(dead)} nodes were killed and replaced in {time.monotonic() - began:.0f} s")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, default=100)
    parser.add_argument("--records", type=int, default=500)
    parser.add_argument("--rate", type=int, default=10, help="operations a second")
    parser.add_argument("--seconds", type=int, default=240, help="length of the load during the replacement")
    args = parser.parse_args()
    sys.stdout.reconfigure(line_buffering=True)
    with Cluster("--nodes 8 --zones 3") as cluster:
        small = idle_cost(cluster, 8)
    began = time.monotonic()
    with Cluster(f"--nodes {args.nodes} --zones 3", nodes_max=args.nodes + args.nodes // 10) as cluster:
        print(f"{args.nodes} nodes have started and converged in {time.monotonic() - began:.0f} s")
        print(f"that is {idle_cost(cluster, args.nodes) / small:.2f} times as much CPU time as among 8")
        cluster.retry("bucket create bench --timeout 1m", [CONFLICT])
        with concurrent.futures.ThreadPoolExecutor() as pool:
            load = pool.submit(verified_load, cluster, "during the replacement", args)
            time.sleep(args.seconds / 6)
            replace_a_tenth(cluster, args)
            load.result()
        cluster.converge()
        records = query_json(cluster, "verify --timeout 10m")["records"]
        print(f"all replicas agree: {records} copies of {args.records} records")


if __name__ == "__main__":
    main()

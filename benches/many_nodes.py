#!/usr/bin/env python3
"""Runs a large cluster of real processes: measures its idle nodes, and replaces a tenth of them under a verified load.

Takes `quorate` from $QUORATE or PATH, and `quorate-bench` from beside it. Uses the usual ports of `quorate dev`."""

import argparse
import concurrent.futures
import json
import os
import pathlib
import sys
import tempfile
import time
import urllib.request

from local import BENCH, CONFLICT, QUORATE, cluster, converge, run_retrying, run


def query_json(line):
    return json.loads(run_retrying(f"{line} --output json"))


def cpu_seconds(node):
    pid = pathlib.Path(f"quorate-dev/node{node}/node.pid").read_text().split()[0]
    fields = pathlib.Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def connections(node):
    with urllib.request.urlopen(f"http://127.0.0.1:{8399 + node}/metrics", timeout=30) as response:
        return response.read().decode().count("\nquorate_quic_rtt_seconds{")


def idle_cost(nodes):
    """Prints what the average idle node costs, and returns its share of a core."""
    numbers = range(1, nodes + 1)
    time.sleep(20)
    began = time.monotonic()
    before = sum(map(cpu_seconds, numbers))
    time.sleep(30)
    share = (sum(map(cpu_seconds, numbers)) - before) / (time.monotonic() - began) / nodes
    peers = sum(map(connections, numbers)) / nodes
    print(f"{nodes} nodes: an idle node takes {share:.2%} of a core, and is connected to {peers:.1f} peers")
    return share


def verified_load(label, args):
    options = f"--records {args.records} --rate {args.rate} --duration {args.seconds}s --key-dist uniform --clients 4"
    figures = json.loads(run(BENCH, f"run --profile quorate-dev/client.toml --workload a --verify --json - {options}"))
    p99 = figures["latency_us"]["put"]["p99"] / 1000
    print(f"{label}: {figures['ops']} operations, {figures['lost']} lost, errors {figures['errors']}, p99 of puts {p99:.0f} ms")


def victims(count):
    """Returns nodes that share no partition, so that killing them leaves every partition a quorum."""
    partitions = [set(partition["replicas"][:3]) for partition in query_json("ring show")["partitions"]]
    chosen = set()
    # Prefer high-numbered nodes, because the client's profile starts with the first ones.
    for name in sorted(set.union(*partitions), key=lambda name: -int(name[1:])):
        if len(chosen) < count and not any(name in owners and owners & chosen for owners in partitions):
            chosen.add(name)
    return sorted(chosen)


def replace_a_tenth(args):
    dead = victims(args.nodes // 10)
    began = time.monotonic()
    for name in dead:
        run(QUORATE, f"dev node kill {name[1:]}")
    new = [f"n{args.nodes + number + 1}" for number in range(len(dead))]
    for _ in new:
        run(QUORATE, "dev add")
    while sum(node["state"] == "down" for node in query_json("cluster status")["nodes"]) < len(dead):
        time.sleep(1)
    run_retrying(f"ring stage join {' '.join(new)} --timeout 1m")
    for name in dead:
        run_retrying(f"ring stage remove {name} --dead --timeout 1m")
    run_retrying(f"ring commit {query_json('ring plan')['digest']} --timeout 1m", [CONFLICT])
    run_retrying("ring wait")
    members = {name for partition in query_json("ring show")["partitions"] for name in partition["replicas"]}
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
    os.environ.pop("QUORATE_PROFILE", None)
    with tempfile.TemporaryDirectory() as directory:
        os.chdir(directory)
        with cluster("--nodes 8 --zones 3"):
            small = idle_cost(8)
        began = time.monotonic()
        with cluster(f"--nodes {args.nodes} --zones 3"):
            print(f"{args.nodes} nodes have started and converged in {time.monotonic() - began:.0f} s")
            print(f"that is {idle_cost(args.nodes) / small:.2f} times as much CPU time as among 8")
            run_retrying("bucket create bench --timeout 1m", [CONFLICT])
            with concurrent.futures.ThreadPoolExecutor() as pool:
                load = pool.submit(verified_load, "during the replacement", args)
                time.sleep(args.seconds / 6)
                replace_a_tenth(args)
                load.result()
            converge()
            records = query_json("verify --timeout 10m")["records"]
            print(f"all replicas agree: {records} copies of {args.records} records")


if __name__ == "__main__":
    main()

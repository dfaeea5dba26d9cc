#!/usr/bin/env python3
"""Counts the instructions that three nodes execute per put and per get, for each of several binaries.

The nodes run under Valgrind, so the kernel's work is not counted. One client sends one request at a time, because
the size of batches would depend on timing. Puts create keys. The work of idle nodes is subtracted.
"""

import argparse
import contextlib
import re
import socket
import subprocess
import sys
import time

from local import Cluster, launcher

VALUE = "v" * 100


class CountedCluster(Cluster):
    def restart_under_valgrind(self):
        self.redis("put", ["creates-the-bucket"])
        self.dev("stop")
        self.nodes = []
        for node in (1, 2, 3):
            self.configure(node, memory="4GiB", threads=1)  # Valgrind's own memory counts towards the budget.
            valgrind = ["valgrind", "--tool=callgrind", f"--callgrind-out-file={self.home(node)}/counts"]
            serve = [self.binary, "serve", "--config", self.home(node) / "node.toml"]
            with open(self.work / "log", "a") as log:
                self.nodes.append(subprocess.Popen(valgrind + serve, stdout=log, stderr=log, env=self.environment()))
        launcher.eventually("the nodes have converged", self.has_converged, seconds=720)

    def has_converged(self):
        if any(node.poll() is not None for node in self.nodes):
            sys.exit(f"a node has stopped:\n{(self.work / 'log').read_text()}")
        self.run("cluster wait-converged --timeout 5s")
        return True

    def count(self, work, *arguments):
        """Returns the instructions of all nodes during `work`, and the mean seconds measured per node."""
        began = self.send_to_valgrind("zero")
        work(*arguments)
        seconds = self.send_to_valgrind("dump") - began
        total = 0
        for dump in self.directory.glob("node*/counts.*"):
            total += int(re.search(rb"(?m)^totals: (\d+)", dump.read_bytes())[1])
            dump.unlink()
        return total, seconds

    def send_to_valgrind(self, command):
        """Sends a command to each node's Valgrind, and returns the mean time of sending."""
        times = []
        for node in self.nodes:
            times.append(time.monotonic())
            subprocess.run(["vgdb", f"--pid={node.pid}", command], check=True, capture_output=True)
        return sum(times) / len(times)

    def quic(self, op, keys):
        value = VALUE if op == "put" else ""
        output = self.run("shell", input="".join(f"{op} default {key} {value}\n" for key in keys))
        assert op == "put" or output.count(VALUE) == len(keys), output

    def http(self, op, keys):
        with contextlib.closing(self.connect()) as connection:
            for key in keys:
                body = VALUE.encode() if op == "put" else None
                connection.request(op.upper(), f"/kv/default/{key}", body, {"Authorization": f"Bearer {self.token}"})
                response = connection.getresponse()
                text = response.read()
                assert response.status == 200, text

    def redis(self, op, keys):
        with socket.create_connection(("127.0.0.1", self.redis_port())) as connection, connection.makefile() as replies:

            def request_reply(command, *expected):
                connection.sendall(f"{command}\r\n".encode())
                for line in expected:
                    reply = replies.readline().strip()
                    assert reply == line, reply

            request_reply(f"AUTH {self.token}", "+OK")
            for key in keys:
                if op == "put":
                    request_reply(f"SET {key} {VALUE}", "+OK")
                else:
                    request_reply(f"GET {key}", f"${len(VALUE)}", VALUE)


def measure(cluster, requests):
    cluster.restart_under_valgrind()
    clients = {"QUIC": cluster.quic, "HTTP": cluster.http, "Redis": cluster.redis}
    for name, client in clients.items():
        for op in ("put", "get"):
            client(op, [f"warm-{name}"])
    total, seconds = cluster.count(time.sleep, 4)
    idle = total / seconds
    rows = {"idle second": idle}
    for name, client in clients.items():
        for op in ("put", "get"):
            # The difference between two runs excludes the cost of connecting.
            few, few_seconds = cluster.count(client, op, [f"{name}-few"])
            many, seconds = cluster.count(client, op, [f"{name}-{number}" for number in range(requests + 1)])
            rows[f"{name} {op}"] = (many - few - idle * (seconds - few_seconds)) / requests
    return rows


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binaries", nargs="+", help="`quorate` binaries; ratios are relative to the first")
    parser.add_argument("--requests", type=int, default=1000, help="requests per row (default: 1000)")
    options = parser.parse_args()
    first = None
    for binary in options.binaries:
        with CountedCluster(binary=binary) as cluster:
            rows = measure(cluster, options.requests)
        first = first or rows
        print(binary)
        for name, count in rows.items():
            print(f"  {name:12}{count:14,.0f}{count / first[name]:7.2f}", flush=True)


main()

#!/usr/bin/env python3
"""Counts the instructions that three nodes execute per put and per get, for each of several binaries.

The nodes run under Valgrind, so the kernel's work is not counted. One client sends one request at a time, because
the size of batches would depend on timing. Puts create keys. The work of idle nodes is subtracted.
"""

import argparse
import contextlib
import http.client
import os
import re
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path

VALUE = "v" * 100


class Cluster:
    def __init__(self, binary, directory, port):
        self.binary, self.directory, self.nodes = binary, directory, []
        self.quic_port, self.http_port, self.redis_port = port, port + 3, port + 6

    def run(self, line, text=None, attempts=1):
        env = dict(os.environ, QUORATE_PROFILE=str(self.directory / "client.toml"))
        for _ in range(attempts):
            done = subprocess.run([self.binary, *line.split()], input=text, env=env, capture_output=True, text=True)
            if done.returncode == 0:
                return done.stdout
            if any(node.poll() is not None for node in self.nodes):
                sys.exit(f"a node has stopped:\n{(self.directory / 'log').read_text()}")
            time.sleep(1)
        sys.exit(f"{self.binary} {line} has failed:\n{done.stdout}{done.stderr}")

    def start(self):
        """Lets `quorate dev` create the cluster, and then restarts the nodes under Valgrind."""
        ports = f"--base-port {self.quic_port} --base-http {self.http_port} --base-redis {self.redis_port}"
        try:
            self.run(f"dev --detach --dir {self.directory} {ports}")
            self.token = (self.directory / "http.token").read_text().strip()
            self.redis("put", ["creates-the-bucket"])
        finally:
            self.run(f"dev stop --dir {self.directory}")
        for config in self.directory.glob("node*/node.toml"):
            # Valgrind's own memory counts towards the node's budget.
            config.write_text(re.sub(r"(?m)^memory = .*", 'memory = "4GiB"\nthreads = 1', config.read_text()))
            valgrind = ["valgrind", "--tool=callgrind", f"--callgrind-out-file={config.parent}/counts"]
            serve = [self.binary, "serve", "--config", config]
            with open(self.directory / "log", "a") as log:
                self.nodes.append(subprocess.Popen(valgrind + serve, stdout=log, stderr=log))
        self.run("cluster wait-converged --timeout 5s", attempts=120)

    def close(self):
        for node in self.nodes:
            node.kill()
            node.wait()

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
        output = self.run("shell", "".join(f"{op} default {key} {value}\n" for key in keys))
        assert op == "put" or output.count(VALUE) == len(keys), output

    def http(self, op, keys):
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.http_port)) as connection:
            for key in keys:
                body = VALUE.encode() if op == "put" else None
                connection.request(op.upper(), f"/kv/default/{key}", body, {"Authorization": f"Bearer {self.token}"})
                response = connection.getresponse()
                text = response.read()
                assert response.status == 200, text

    def redis(self, op, keys):
        with socket.create_connection(("127.0.0.1", self.redis_port)) as connection, connection.makefile() as replies:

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
    cluster.start()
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
    parser.add_argument("--port", type=int, default=9500, help="the first of nine ports (default: 9500)")
    options = parser.parse_args()
    first = None
    for binary in options.binaries:
        with tempfile.TemporaryDirectory() as directory:
            with contextlib.closing(Cluster(binary, Path(directory) / "dev", options.port)) as cluster:
                rows = measure(cluster, options.requests)
        first = first or rows
        print(binary)
        for name, count in rows.items():
            print(f"  {name:12}{count:14,.0f}{count / first[name]:7.2f}", flush=True)


main()

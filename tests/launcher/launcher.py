#!/usr/bin/env python3
"""Starts clusters of real nodes for the tests and benchmarks that are written in Python or Bash.

    with Cluster("--nodes 4") as cluster:
        cluster.run("put default cart milk")
        cluster.dev("node kill n2")

`quorate dev` writes the configuration, starts the nodes, waits for them and injects faults. This module adds
ports that no other test uses, and a watchdog that kills the cluster's processes however the test ends. It
needs only the standard library. The program under test is $QUORATE, or else `quorate` from PATH.

A shell script runs `launcher.py 'OPTIONS OF quorate dev' COMMAND...`. The command finds the cluster through
QUORATE_PROFILE, and its first node through CLUSTER_URL, CLUSTER_REDIS_URL and CLUSTER_TOKEN.
"""

import http.client
import json
import os
import random
import re
import secrets
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Any, Self, TypeVar

T = TypeVar("T")
Node = int | str  # 2 or "n2"

_program = os.environ.get("QUORATE", "quorate")
QUORATE = os.path.abspath(shutil.which(_program) or _program)

# Above the ports of tests/process/harness, and below those of outgoing connections, which could take the
# port of a killed node before the node restarts.
PORTS = range(31_000, 32_760, 10)
# With `--shards`, `quorate dev` gives each node this many QUIC ports.
SHARDS_MAX = 16
MARKER = "LAUNCHER_CLUSTER"
_until_exit = ExitStack()


class Failed(Exception):
    """A command has failed, or a node does not respond."""

    def __init__(self, message: str, exit_code: int | None = None) -> None:
        super().__init__(message)
        self.exit_code = exit_code


def eventually(what: str, attempt: Callable[[], T], seconds: float = 90) -> T:
    """Repeats `attempt` until it returns a true value without raising `Failed`, and returns that value."""
    deadline, problem = time.monotonic() + seconds, ""
    while time.monotonic() < deadline:
        try:
            if result := attempt():
                return result
        except Failed as error:
            problem = f" ({error})"
        time.sleep(0.5)
    raise TimeoutError(f"timed out waiting until {what}{problem}")


def reserve_ports(count: int, owner: ExitStack = _until_exit) -> int:
    """Returns the first of `count` free ports. They are reserved until `owner` closes or the process ends."""
    firsts = range(PORTS.start, PORTS.stop - count, PORTS.step)
    for first in random.sample(firsts, len(firsts)):
        with suppress(OSError), ExitStack() as locks:
            # Like a port, an abstract socket belongs to a network namespace, and ends with its process.
            for block in range(first, first + count, PORTS.step):
                locks.enter_context(socket.socket(socket.AF_UNIX)).bind(f"\0quorate-ports-{block}")
            for port in range(first, first + count):  # Other programs make no reservations.
                with socket.create_server(("127.0.0.1", port)), socket.socket(type=socket.SOCK_DGRAM) as udp:
                    udp.bind(("127.0.0.1", port))
            owner.push(locks.pop_all())
            return first
    raise Failed(f"no {count} ports are free between {PORTS.start} and {PORTS.stop}")


def _number(node: Node) -> int:
    return int(str(node).removeprefix("n"))


class Cluster:
    """A running cluster in `work`/quorate-dev, which is where a command that runs in `work` looks for it.

    `options` are those of `quorate dev`. There are ports for `nodes_max` nodes, including those that
    `dev add` starts. Without `work`, the cluster gets a temporary directory, which `close` deletes. A cluster
    that already exists in `work` keeps its data and its ports. At the end, the logs are copied to `logs`.
    """

    def __init__(
        self,
        options: str = "",
        *,
        binary: str | Path = QUORATE,
        nodes_max: int = 10,
        work: Path | None = None,
        logs: Path | None = None,
    ) -> None:
        self.binary = binary
        self.work = Path(work or tempfile.mkdtemp(prefix="quorate-")).resolve()
        self.directory = self.work / "quorate-dev"
        self.profile = self.directory / "client.toml"
        self.variables = {MARKER: secrets.token_hex(8), "QUORATE_PROFILE": str(self.profile)}
        self._ports = ExitStack()
        self._quic_step = SHARDS_MAX if "--shards" in options else 1
        job = json.dumps([self.variables[MARKER], str(self.work), work is None, logs and str(logs)])
        # In a session of its own, because Ctrl-C and `timeout` signal the whole process group.
        self._watchdog = subprocess.Popen(
            [sys.executable, __file__, "--watch", job], stdin=subprocess.PIPE, start_new_session=True
        )
        try:
            if not self.profile.exists():
                first = reserve_ports((2 + self._quic_step) * nodes_max, self._ports)
                for index, flag in enumerate(["--base-http", "--base-redis", "--base-port"]):
                    options += f" {flag} {first + index * nodes_max}"
            started = json.loads(self.dev(f"--detach --output json {options}"))
        except BaseException:
            self.close()
            raise
        self.token: str = started["token"]
        self._first_node: dict[str, str] = started["nodes"][0]

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self, keep_data: bool = False) -> None:
        """Kills the nodes, and all other processes that have inherited `environment`."""
        if self._watchdog.returncode is None:
            self._watchdog.communicate(b"keep\n" if keep_data else b"\n")
        self._ports.close()

    def environment(self, **variables: str) -> dict[str, str]:
        """Returns the environment for a process that uses the cluster, and that must end with it."""
        return os.environ | self.variables | variables

    def run(self, line: str, *words: object, check: bool = True, **options: Any) -> str:
        """Runs `quorate` and returns its output. `line` is split at spaces, and `words` are not."""
        command = [str(self.binary), *line.split(), *map(str, words)]
        options = {"env": self.environment(), "stdout": subprocess.PIPE, "input": "", **options}
        done = subprocess.run(command, stderr=subprocess.PIPE, text=True, **options)
        if check and done.returncode:
            output = f"{done.stdout or ''} {done.stderr}".strip()[-1000:]
            raise Failed(f"`{' '.join(command)}` exited with {done.returncode}: {output}", done.returncode)
        return done.stdout or ""

    def dev(self, line: str, *words: object, **options: Any) -> str:
        """Runs a subcommand of `quorate dev`, such as `node kill n2`, `cut n3` or `add`."""
        return self.run(f"dev {line}", *words, "--dir", self.directory, **options)

    def home(self, node: Node) -> Path:
        return self.directory / f"node{_number(node)}"

    def log(self, node: Node) -> str:
        return (self.home(node) / "node.log").read_text(errors="replace")

    def process(self, node: Node) -> Path:
        """Returns the directory in /proc of the node's latest process."""
        return Path("/proc", (self.home(node) / "node.pid").read_text().strip())

    def configure(self, node: Node, **settings: str | int) -> None:
        """Changes top-level settings in the node's configuration. They take effect when it next starts."""
        path = self.home(node) / "node.toml"
        for name, value in settings.items():
            others = re.sub(rf"(?m)^{name} = .*\n", "", path.read_text())
            path.write_text(f"{name} = {json.dumps(value)}\n{others}")

    def restart(self, node: Node, **settings: str | int) -> None:
        self.dev("node stop", node)
        self.configure(node, **settings)
        self.dev("node start", node)

    def _port(self, kind: str, node: Node, step: int = 1) -> int:
        return int(self._first_node[kind].rpartition(":")[2]) + (_number(node) - 1) * step

    def quic_port(self, node: Node = 1) -> int:
        return self._port("address", node, self._quic_step)

    def http_port(self, node: Node = 1) -> int:
        return self._port("http", node)

    def redis_port(self, node: Node = 1) -> int:
        return self._port("redis", node)

    def url(self, node: Node = 1) -> str:
        return f"http://127.0.0.1:{self.http_port(node)}"

    def redis_url(self, node: Node = 1) -> str:
        return f"redis://:{self.token}@127.0.0.1:{self.redis_port(node)}"

    def connect(self, node: Node = 1, timeout: float = 60) -> http.client.HTTPConnection:
        return http.client.HTTPConnection("127.0.0.1", self.http_port(node), timeout=timeout)

    def page(self, node: Node, path: str, timeout: float = 60) -> str:
        """Returns a page that needs no token, whatever its status."""
        try:
            with closing(self.connect(node, timeout)) as connection:
                connection.request("GET", path)
                return connection.getresponse().read().decode()
        except (OSError, http.client.HTTPException) as error:
            raise Failed(f"{node} does not serve {path}: {error}") from error

    def metrics(self, node: Node, timeout: float = 60) -> dict[str, float]:
        """Returns the metrics without their prefix: each series, its sum over shards, and under its name the sum of all."""
        metrics: dict[str, float] = {}
        text = self.page(node, "/metrics", timeout)
        for name, labels, value in re.findall(r"(?m)^quorate_(\w+)(\{.*\})? (\S+)$", text):
            of_node = re.sub(r'(?<={)shard="\d+",?|,shard="\d+"', "", labels).removesuffix("{}")
            for series in {name, name + labels, name + of_node}:
                metrics[series] = metrics.get(series, 0) + float(value)
        return metrics


def _watch(marker: str, work: str, is_temporary: bool, logs: str | None) -> None:
    """Cleans up when `close` writes to the pipe, or when the kernel closes it because the test was killed."""
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    keep_data = sys.stdin.readline() == "keep\n"
    # Nodes leave the test's process group, so find them by their environment. A process has none while it
    # executes a program, so one empty search is not enough.
    empty_searches = 0
    while empty_searches < 3:
        empty_searches += 1
        for pid in filter(str.isdigit, os.listdir("/proc")):
            with suppress(OSError):
                if f"{MARKER}={marker}".encode() in Path("/proc", pid, "environ").read_bytes():
                    empty_searches = 0
                    os.kill(int(pid), signal.SIGKILL)
        time.sleep(0.1)
    if logs:
        for log in Path(work).glob("quorate-dev/node*/node.log"):
            os.makedirs(logs, exist_ok=True)
            shutil.copy(log, Path(logs, f"{log.parent.name}.log"))
    if is_temporary and not keep_data:
        shutil.rmtree(work)


def _run_with_cluster(options: str, *command: str) -> int:
    with Cluster(options) as cluster:
        urls = {"CLUSTER_URL": cluster.url(), "CLUSTER_REDIS_URL": cluster.redis_url()}
        return subprocess.call(command, env=cluster.environment(CLUSTER_TOKEN=cluster.token, **urls))


if __name__ == "__main__":
    if sys.argv[1] == "--watch":
        _watch(*json.loads(sys.argv[2]))
    else:
        sys.exit(_run_with_cluster(*sys.argv[1:]))

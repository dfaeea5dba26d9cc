"""Real nodes, started by `quorate dev`, and a proxy that drops or replaces their responses."""

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Literal

import httpx

from launcher import Cluster
from quorate_client import Client

# Long enough for a loaded machine. No test waits this long unless it fails.
WAIT_MAX = 60


class DevCluster(Cluster):
    def __init__(self, nodes: int, zones: int = 1) -> None:
        super().__init__(f"--nodes {nodes} --zones {zones}")
        self.nodes = [self.url(number + 1) for number in range(nodes)]
        self.token = (self.directory / "http.token").read_text()  # with its newline, as users pass it
        self.ca = self.directory / "ca" / "ca.pem"

    def wait_until_settled(self) -> None:
        """Waits until all nodes see each other, and all replicas agree."""
        numbers = range(1, len(self.nodes) + 1)
        wait_until(lambda: all(self.page(node, "/health/quorum").endswith("members\n") for node in numbers))
        self.run("repair", "--wait")

    def client(self, *nodes: str, timeout: float = WAIT_MAX) -> Client:
        return Client(nodes or self.nodes, token=self.token, timeout=timeout, shuffle=False, discover=False)


def wait_until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + WAIT_MAX
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.05)


@dataclass
class Proxy:
    """Forwards requests to a node. For those with one of `methods`, `fault` replaces the response."""

    fault: Literal["hang up", "html", "html 200"]
    methods: tuple[str, ...] = ("GET", "PUT", "POST", "DELETE")
    before_fault: Callable[[], object] = lambda: None
    """Runs after the node has responded, and before the client sees the fault."""
    address: str = ""
    intercepted: list[httpx.Request] = field(default_factory=list)

    @contextmanager
    def in_front_of(self, node: str) -> Iterator["Proxy"]:
        proxy = self

        class Handler(BaseHTTPRequestHandler):
            def relay(self) -> None:
                body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
                response = upstream.request(
                    self.command, node + self.path, headers=self.headers.items(), content=body
                )
                status, kind, body = response.status_code, "application/json", response.content
                if self.command in proxy.methods:
                    proxy.intercepted.append(response.request)
                    proxy.before_fault()
                    if proxy.fault == "hang up":
                        return
                    status, kind, body = {
                        "html": (502, "text/html", b"<html>Bad Gateway</html>"),
                        "html 200": (200, "text/html", b"<html>Please log in</html>"),
                    }[proxy.fault]
                self.send_response_only(status)
                self.send_header("Content-Type", kind)
                self.end_headers()
                self.wfile.write(body)

            do_GET = do_PUT = do_POST = do_DELETE = relay

        upstream = httpx.Client(timeout=WAIT_MAX, trust_env=False)
        with upstream, ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
            self.address = f"http://127.0.0.1:{server.server_port}"
            threading.Thread(target=server.serve_forever, args=[0.02]).start()
            try:
                yield self
            finally:
                server.shutdown()

    def op_ids(self) -> set[str]:
        return {request.headers["X-Quorate-Op-Id"] for request in self.intercepted}

"""The client's view of the cluster: its site, its nodes and their health, and the cluster time.

Threads share it without a mutex. A race affects only the choice of node, or one token of the retry budget.
"""

import json
import math
import os
import ssl
import time
from asyncio import AbstractEventLoop
from collections.abc import Callable
from dataclasses import dataclass

from ._errors import InvalidArgument
from ._http import Address, Deadline, Reply
from ._latency import BatchSize, HedgeBudget, Latencies
from ._op_ids import OpIdAllocator
from ._pool import AdmissionQueue, ConnectionPool, ProcessLocal, TrafficClass, queues
from ._steps import Steps, Timer

_DEFAULT_TIMEOUT = 10
_AVOID_SECONDS = 30


@dataclass(eq=False, slots=True)
class Node:
    address: Address
    is_seed: bool
    is_verified: bool
    """False for a discovered node until it responds, because its address may be unreachable from here."""
    failed_at: float = -math.inf
    avoided_until: float = -math.inf
    slow_until: float = -math.inf
    responded_at: float = -math.inf
    wrote_at: float = -math.inf
    next_probe: float = -math.inf
    ignored_probe_at: float = -math.inf

    def avoid(self, seconds: float = _AVOID_SECONDS) -> None:
        self.failed_at = time.monotonic()
        self.avoided_until = self.failed_at + seconds

    def mark_slow(self, delay: float) -> None:
        """Prefers other nodes for a time proportional to the delay, so that the worst node ranks last."""
        self.slow_until = max(self.slow_until, time.monotonic() + min(100 * delay, _AVOID_SECONDS))

    def rank(self) -> tuple[bool, bool, float, bool, float]:
        """The sort key for choosing a node, lowest first. Calls stay on a node until it fails or is slow."""
        now = time.monotonic()
        is_avoided = self.avoided_until > now
        return (
            is_avoided,
            not self.is_verified,
            self.slow_until if self.slow_until > now and not is_avoided else -math.inf,
            not self.is_seed,
            self.failed_at if is_avoided else max(self.failed_at, self.slow_until),
        )


class RetryBudget:
    """A token bucket. Each retry costs a token; successes and elapsed time refill it."""

    _PER_SECOND = 10
    _PER_SUCCESS = 0.5

    def __init__(self, capacity: int) -> None:
        self._capacity = capacity
        self._tokens = float(capacity)
        self._filled_at = time.monotonic()

    def deposit(self) -> None:
        self._tokens += self._PER_SUCCESS

    def withdraw(self) -> bool:
        now = time.monotonic()
        self._tokens = min(self._tokens + (now - self._filled_at) * self._PER_SECOND, self._capacity)
        self._filled_at = now
        if self._tokens < 1:
            return False
        self._tokens -= 1
        return True


@dataclass(frozen=True, repr=False)  # No repr, to keep the token out of error reports.
class Config:
    addresses: list[Address]
    token: str
    tls: ssl.SSLContext | None
    timeout: float | None
    site: str | None
    discover: bool
    max_connections: int
    plaintext: bool


@dataclass(slots=True)
class HttpRequest:
    """An HTTP request, without the headers common to all requests."""

    method: str
    target: str
    headers: dict[str, str]
    body: bytes = b""
    wait: float = 0


class Cluster:
    def __init__(self, config: Config, running_loop: Callable[[], AbstractEventLoop | None]) -> None:
        self._config = config
        self._running_loop = running_loop
        self._queues = ProcessLocal(lambda: queues(config.max_connections))
        self._seeds = [Node(address, is_seed=True, is_verified=True) for address in config.addresses]
        self.nodes = self._seeds
        self.site = config.site
        self.mixed_sites_error: str | None = None
        """The error message for all further calls, once the seed addresses are found to span sites."""
        self.discovered_at = -math.inf
        self.has_time = False
        self.pools = ProcessLocal(lambda: ConnectionPool(config.tls, config.max_connections))
        # When a node dies, all requests in flight need a retry token at the same time.
        self.budget = RetryBudget(max(100, 2 * config.max_connections))
        self.hedges = HedgeBudget()
        self.latencies = Latencies()
        self.batch_size = BatchSize()
        self.ids = OpIdAllocator()

    def timer(self, timeout: float | None = None) -> Timer:
        """Starts the timer of a call. `timeout` overrides the client's timeout."""
        timeout = timeout or self._config.timeout
        return Timer(timeout or _DEFAULT_TIMEOUT, is_strict=timeout is not None)

    def queue(self, traffic: TrafficClass) -> AdmissionQueue:
        # Each event loop has its own queues, so that a stopped loop cannot block the calls of another.
        return self._queues.current(self._running_loop())[traffic]

    def exchange(self, node: Node, message: HttpRequest, deadline: Deadline) -> Steps[Reply]:
        """Sends one request, and learns the site and the time from its response."""
        address = node.address
        head = (
            f"{message.method} {address.path}{message.target} HTTP/1.1\r\nHost: {address.authority}\r\n"
            f"Authorization: Bearer {self._config.token}\r\nAccept: application/json\r\n"
        )
        if self.site:
            head += f"X-Quorate-Site: {self.site}\r\n"
        if message.method != "GET":
            head += f"Content-Length: {len(message.body)}\r\n"
        for name, value in message.headers.items():
            head += f"{name}: {value}\r\n"
        request = f"{head}\r\n".encode() + message.body
        deadline.request_bytes = len(request)
        sent = time.monotonic()
        reply = yield from self.pools.current().exchange(address, request, deadline, message.wait)
        node.responded_at = time.monotonic()
        self.ids.is_connected = reply.is_connected
        # Ignore the time and site in an unverified node's error: it may belong to another cluster.
        if node.is_verified or reply.status == 200:
            self.has_time = self.ids.observe_time(reply.header(b"x-quorate-time"), sent)
            site = reply.header(b"x-quorate-site")
            if site and site != self.site:
                self._learn_site(node, site)
        return reply

    def learn_nodes(self, source: Node, reply: Reply) -> bool:
        """Updates the node list from a `GET /v1/nodes` response. Returns False if that is malformed."""
        try:
            members = json.loads(reply.body)["nodes"]
            sites = {Address.parse(f"{source.address.scheme}://{it['http']}"): it["site"] for it in members}
        except (ValueError, LookupError, TypeError, InvalidArgument):
            return False
        for node in self._seeds:
            if site := sites.pop(node.address, None):
                self._learn_site(node, site)
        if self._config.discover:
            known = {node.address: node for node in self.nodes}
            in_site = [
                address
                for address, site in sites.items()
                if site == self.site and (self._config.plaintext or not address.exposes_token())
            ]
            # Processes order the nodes differently, so they do not all fail over to the same one.
            in_site.sort(key=lambda address: hash((address, os.getpid())))
            discovered = [
                known.get(address) or Node(address, is_seed=False, is_verified=False) for address in in_site
            ]
            self.nodes = self._seeds + discovered
        return True

    def _learn_site(self, node: Node, site: str) -> None:
        self.site = self.site or site
        if site == self.site:
            return
        node.avoid(math.inf)
        if node.is_seed and not self._config.site:
            self.mixed_sites_error = (
                f"the addresses span several sites: {node.address} is in {site!r}, not in {self.site!r}"
            )

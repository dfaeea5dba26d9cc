"""What a client knows of the cluster: its site, its nodes and their health, and its time.

Threads share it without a mutex. A race only changes which node is asked, or the budget by a token.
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
from ._ids import Ids
from ._pool import Lane, Local, Pool, Queue, queues
from ._steps import Steps, Timer

_TIMEOUT = 10


@dataclass(eq=False, slots=True)
class Node:
    address: Address
    is_given: bool
    is_proven: bool
    """False for a discovered node until it has answered: its address may be of no use from here."""
    failed_at: float = -math.inf
    avoided_until: float = -math.inf

    def avoid(self, seconds: float = 30) -> None:
        self.failed_at = time.monotonic()
        self.avoided_until = self.failed_at + seconds

    def rank(self) -> tuple[bool, bool, float]:
        """The lowest is asked first. So a client stays with one node until that fails."""
        return self.avoided_until > time.monotonic(), not self.is_given, self.failed_at


class RetryBudget:
    """A token bucket. A retry takes a token; successes and time bring them back."""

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


@dataclass(frozen=True, repr=False)  # No error report may show the token.
class Config:
    addresses: list[Address]
    token: str
    tls: ssl.SSLContext | None
    timeout: float | None
    site: str | None
    discover: bool
    max_connections: int


@dataclass(slots=True)
class Message:
    """An HTTP request, without what all requests have."""

    method: str
    target: str
    headers: dict[str, str]
    body: bytes = b""
    wait: float = 0


class Cluster:
    def __init__(self, config: Config, running_loop: Callable[[], AbstractEventLoop | None]) -> None:
        self._config = config
        self._running_loop = running_loop
        self._queues = Local(lambda: queues(config.max_connections))
        self._given = [Node(address, is_given=True, is_proven=True) for address in config.addresses]
        self.nodes = self._given
        self.site = config.site
        self.mixed_sites: str | None = None
        """Why no call is made any more, once the given addresses are known to be of several sites."""
        self.discovered_at = -math.inf
        self.has_time = False
        self.pools = Local(lambda: Pool(config.tls, config.max_connections))
        # When a node dies, all requests in flight need a token at once.
        self.budget = RetryBudget(max(100, 2 * config.max_connections))
        self.ids = Ids()

    def timer(self, timeout: float | None = None) -> Timer:
        """Starts the timer of a call, which may have a timeout of its own."""
        timeout = timeout or self._config.timeout
        return Timer(timeout or _TIMEOUT, is_strict=timeout is not None)

    def queue(self, lane: Lane) -> Queue:
        # An event loop that has stopped must not hold up the calls of another.
        return self._queues.own(self._running_loop())[lane]

    def exchange(self, node: Node, message: Message, deadline: Deadline) -> Steps[Reply]:
        """Sends one request, and learns the site and the time from its answer."""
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
        sent = time.monotonic()
        reply = yield from self.pools.own().exchange(address, request, deadline, message.wait)
        # An unproven node that refuses the token may be of another cluster.
        if node.is_proven or reply.status == 200:
            self.has_time = self.ids.heard(reply.header(b"x-quorate-time"), sent)
            site = reply.header(b"x-quorate-site")
            if site and site != self.site:
                self._learn_site(node, site)
        return reply

    def learn_nodes(self, source: Node, reply: Reply) -> bool:
        """Takes the answer to `GET /v1/nodes`. False if it is no list of nodes."""
        try:
            members = json.loads(reply.body)["nodes"]
            sites = {Address.parse(f"{source.address.scheme}://{it['http']}"): it["site"] for it in members}
        except (ValueError, LookupError, TypeError, InvalidArgument):
            return False
        for node in self._given:
            if site := sites.pop(node.address, None):
                self._learn_site(node, site)
        if self._config.discover:
            known = {node.address: node for node in self.nodes}
            own = [address for address, site in sites.items() if site == self.site]
            # Processes order the nodes differently, so they do not all fail over to the same one.
            own.sort(key=lambda address: hash((address, os.getpid())))
            found = [known.get(address) or Node(address, is_given=False, is_proven=False) for address in own]
            self.nodes = self._given + found
        return True

    def _learn_site(self, node: Node, site: str) -> None:
        self.site = self.site or site
        if site == self.site:
            return
        node.avoid(math.inf)
        if node.is_given and not self._config.site:
            self.mixed_sites = (
                f"the addresses span several sites: {node.address} is in {site!r}, not in {self.site!r}; "
                "nothing was applied. Give the addresses of one site, or choose one with `site`"
            )

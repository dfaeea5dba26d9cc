"""Hedged reads, avoidance of slow nodes, and failover after a health probe, with scripted nodes."""

import asyncio
import json
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Event, Thread
from typing import Any, NamedTuple

import pytest

from harness import WAIT_MAX, wait_until
from quorate_client import AsyncClient, Client, Unavailable, UnknownOutcome, _latency
from quorate_client._http import Deadline
from quorate_client._latency import Latencies, RequestKind
from quorate_client._retry import RetryLoop


class Received(NamedTuple):
    node: int
    kind: str
    op_id: str | None
    is_retry: bool


class Site:
    """Two nodes, which call `delay` before each response."""

    def __init__(self, stack: ExitStack) -> None:
        self.log: list[Received] = []
        self.released = Event()
        self.delay: Callable[[Received], object] = lambda _: None
        self.denies = False
        self.unavailable: set[int] = set()
        """The nodes that lack a read quorum."""
        self.padding: Callable[[Received], Iterable[bytes]] = lambda _: ()
        """Yields whitespace to send before the JSON of a response."""
        self.hosts = [self._start(node, stack) for node in range(2)]
        stack.callback(self.released.set)

    def _start(self, node: int, stack: ExitStack) -> str:
        site = self

        class Handler(BaseHTTPRequestHandler):
            def respond(self) -> None:
                self.rfile.read(int(self.headers.get("Content-Length", 0)))
                kind = {"/health/live": "probe", "/v1/nodes": "discovery"}.get(self.path, self.command)
                op_id = self.headers["X-Quorate-Op-Id"]
                request = Received(node, kind, op_id, "retry=true" in self.path)
                site.log.append(request)
                site.delay(request)
                nodes = [{"site": "eu", "http": host} for host in site.hosts]
                body = {"key": f"from {node}", "siblings": [], "context": "c", "durable_on": 2}
                error = {"error": {"code": "denied", "message": "no"}}
                status = 403 if site.denies else 200
                if node in site.unavailable and kind == "GET":
                    status, error = 503, {"error": {"code": "unavailable", "message": "no quorum"}}
                with suppress(OSError):
                    self.send_response_only(status)
                    self.send_header("X-Quorate-Site", "eu")
                    self.send_header("X-Quorate-Time", str(time.time_ns() // 10**6))
                    self.end_headers()
                    more = {"op_id": op_id, "nodes": nodes, "items": [], "cursor": None}
                    reply = body | more if status == 200 else error
                    self.wfile.writelines(site.padding(request))
                    self.wfile.write(json.dumps(reply).encode())

            do_GET = do_POST = respond

        server = stack.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), Handler))
        Thread(target=server.serve_forever, args=[0.02]).start()
        stack.callback(server.shutdown)
        return f"127.0.0.1:{server.server_port}"

    def hang(self, *kinds: str) -> None:
        """Makes the first node ignore these kinds of request."""
        self.delay = lambda it: it.node == 0 and it.kind in kinds and self.released.wait(WAIT_MAX)

    def received(self, kind: str) -> list[Received]:
        return [it for it in self.log if it.kind == kind]

    def client(self, client_class: Any = Client, seeds: int = 2) -> Any:
        nodes = [f"http://{host}" for host in self.hosts[:seeds]]
        return client_class(nodes, token="t", timeout=9 * WAIT_MAX, shuffle=False)


@pytest.fixture
def site(monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    # A fixed threshold makes the tests independent of the machine's speed.
    monkeypatch.setattr(Latencies, "slow_threshold", lambda *_: 0.03)
    with ExitStack() as stack:
        yield Site(stack)


@pytest.fixture
def no_probe_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Latencies, "probe_timeout", lambda _: WAIT_MAX)


@pytest.fixture
def short_attempts(monkeypatch: pytest.MonkeyPatch, no_probe_timeout: None) -> None:
    """Gives each attempt two seconds of the long timeout, and disables hedges."""
    monkeypatch.setattr(RetryLoop, "_attempt_deadline", lambda loop: Deadline(loop._timer, 2))
    monkeypatch.setattr(_latency.HedgeBudget, "withdraw", lambda _: False)


def finish(result: Any) -> Any:
    return asyncio.run(result) if asyncio.iscoroutine(result) else result


both_clients = pytest.mark.parametrize("client_class", [Client, AsyncClient])


@both_clients
@pytest.mark.parametrize("seeds", [1, 2])
@pytest.mark.usefixtures("no_probe_timeout")
def test_overdue_read_is_hedged_and_its_node_avoided(site: Site, client_class: Any, seeds: int) -> None:
    db = site.client(client_class, seeds)
    site.hang("GET")
    assert finish(db.get("b", "k")).key == "from 1"
    finish(db.put("b", "k", "v"))
    assert [it.node for it in site.received("POST")] == [1]


@both_clients
@pytest.mark.parametrize("seeds", [1, 2])
def test_write_fails_over_as_marked_retry_after_probe(site: Site, client_class: Any, seeds: int) -> None:
    site.hang("POST", "probe")
    op_id = finish(site.client(client_class, seeds).put("b", "k", "v")).op_id
    assert site.received("POST") == [(0, "POST", op_id, False), (1, "POST", op_id, True)]


def test_rejection_after_failover_leaves_outcome_unknown(site: Site) -> None:
    site.hang("POST", "probe")
    site.denies = True
    with pytest.raises(UnknownOutcome):
        site.client().put("b", "k", "v")


def test_quorum_error_marks_node_only_if_another_serves_the_request(site: Site) -> None:
    db = site.client()
    site.unavailable = {0, 1}
    with pytest.raises(Unavailable):
        db.get("b", "k")
    assert all(node.failed_at < 0 for node in db._cluster.nodes)
    site.unavailable = {0}
    wait_until(lambda: db.get("b", "k") is not None and db._cluster.nodes[0].failed_at > 0)


@pytest.mark.usefixtures("no_probe_timeout")
def test_read_is_hedged_although_all_nodes_have_failed(site: Site) -> None:
    db = site.client()
    for node in db._cluster.nodes:
        node.avoid()
    site.hang("GET")
    assert db.get("b", "k").key == "from 1"


def test_write_does_not_fail_over_while_link_delays_all_probes(site: Site) -> None:
    site.delay = lambda it: it.kind != "discovery" and site.released.wait(WAIT_MAX)
    with ThreadPoolExecutor() as threads:
        put = threads.submit(site.client().put, "b", "k", "v")
        wait_until(lambda: len(site.received("probe")) >= 3)
        site.released.set()
    assert site.received("POST") == [(0, "POST", put.result().op_id, False)]


def test_page_outlasts_timeout_while_data_arrives(site: Site) -> None:
    def padding(request: Received) -> Iterator[bytes]:
        for _ in range(50 if request.kind == "GET" else 0):
            yield b" "
            time.sleep(0.1)

    site.padding = padding
    db = Client([f"http://{site.hosts[0]}"], token="t", timeout=4, discover=False)
    assert list(db.keys("b")) == []


def test_first_call_fails_over_during_discovery(site: Site) -> None:
    site.hang("discovery", "probe")
    op_id = site.client().put("b", "k", "v").op_id
    assert site.received("POST") == [(1, "POST", op_id, False)]


@both_clients
@pytest.mark.usefixtures("no_probe_timeout")
def test_slow_write_is_not_hedged_but_new_calls_avoid_its_node(site: Site, client_class: Any) -> None:
    db = site.client(client_class)
    site.hang("POST")
    with ThreadPoolExecutor() as threads:
        slow = threads.submit(lambda: finish(db.put("b", "slow", "v")))
        wait_until(lambda: len(site.received("probe")) >= 4)
        fast = finish(db.put("b", "fast", "v"))
        site.released.set()
    assert site.received("POST") == [(0, "POST", slow.result().op_id, False), (1, "POST", fast.op_id, False)]


@pytest.mark.usefixtures("no_probe_timeout")
def test_hedges_stay_within_budget_when_all_nodes_are_slow(site: Site) -> None:
    db = site.client()
    site.delay = lambda _: time.sleep(0.1)
    with ThreadPoolExecutor(4) as threads:
        list(threads.map(lambda _: db.get("b", "k"), range(100)))
    assert 0 < len(site.received("GET")) - 100 <= _latency._HEDGE_BURST + 5


def test_large_write_and_long_poll_do_not_make_node_slow(site: Site) -> None:
    db = site.client()
    site.delay = lambda it: time.sleep(0 if it.kind == "discovery" else 0.5)
    db.put("b", "k", bytes(4 << 20))
    db.wait("b", "k", seconds=0.1)
    assert {it.node for it in site.log} == {0}
    assert db._cluster.nodes[0].slow_until < 0


@both_clients
@pytest.mark.parametrize(("size", "nodes"), [(100_000, [0, 0]), (100, [0, 1, 1])])
@pytest.mark.usefixtures("short_attempts")
def test_only_large_write_outlasts_its_share(
    site: Site, client_class: Any, size: int, nodes: list[int]
) -> None:
    db = site.client(client_class)
    seconds = 3 if size > 100 else WAIT_MAX
    site.delay = lambda it: (it.node, it.kind) == (0, "POST") and site.released.wait(seconds)
    finish(db.put("b", "k", bytes(size)))
    site.released.set()
    finish(db.put("b", "next", "v"))
    assert [it.node for it in site.received("POST")] == nodes


@pytest.mark.usefixtures("short_attempts")
def test_small_writes_outlast_their_share_if_they_are_large_together(site: Site) -> None:
    db = site.client(AsyncClient)
    site.delay = lambda it: it.kind == "POST" and site.released.wait(3)

    async def work() -> None:
        await asyncio.gather(*(db.put("b", "k", bytes(50_000)) for _ in range(4)))

    asyncio.run(work())
    assert [it.is_retry for it in site.received("POST")] == [False] * 4


@both_clients
@pytest.mark.parametrize(("gap", "node"), [(0.1, 0), (WAIT_MAX, 1)])
@pytest.mark.usefixtures("short_attempts")
def test_large_read_fails_over_only_if_it_stalls(
    site: Site, client_class: Any, gap: float, node: int
) -> None:
    def padding(request: Received) -> Iterator[bytes]:
        for _ in range(30 if (request.node, request.kind) == (0, "GET") else 0):
            yield b" " * 70_000
            site.released.wait(gap)

    site.padding = padding
    assert finish(site.client(client_class).get("b", "k")).key == f"from {node}"


def test_blocked_event_loop_does_not_make_node_slow(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Latencies, "slow_threshold", lambda *_: 2)
    db = site.client(AsyncClient)

    async def work() -> None:
        await db.get("b", "k")
        calls = asyncio.gather(db.get("b", "k"), db.put("b", "k", "v"))
        await asyncio.sleep(0)
        Event().wait(2.5)
        await calls

    asyncio.run(work())
    assert {it.node for it in site.log} == {0}
    assert db._cluster.nodes[0].slow_until < 0


def test_thresholds_follow_the_distance_of_each_request_kind() -> None:
    latencies = Latencies()
    local, distant = RequestKind(True, "/kv/b"), RequestKind(True, "/kv/b", "all")
    latencies.record(distant, 0.5)
    assert latencies.probe_timeout() == 2
    for seconds in (0.001, 60):
        latencies.record(local, seconds)
    assert (latencies.slow_threshold(local), latencies.slow_threshold(distant)) == (0.03, 2)

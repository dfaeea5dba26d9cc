"""Nodes that die or hang, responses that are lost, and bad input."""

import os
import socket
import ssl
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Event
from types import SimpleNamespace
from typing import Any

import pytest

from harness import WAIT_MAX, DevCluster, Proxy, wait_until
from quorate_client import (
    AsyncClient,
    BadAnswer,
    BatchError,
    Client,
    Denied,
    InvalidArgument,
    Unavailable,
    UnknownOutcome,
    Untrusted,
)

WRITES = ("PUT", "POST", "DELETE")


def test_writes_apply_exactly_once_while_node_is_killed(dev: DevCluster, db: Client, key: str) -> None:
    done, stop = [0] * 3, Event()

    def write(writer: int) -> None:
        while not stop.is_set():
            db.increment("counters", f"{key}{writer}")
            db.increment("strong", f"{key}{writer}")
            db.put("sorted", f"{key}{writer}", "v", sort=str(done[writer]))
            done[writer] += 1

    db.put_bucket("killed", feed=3600)
    feed = db.feed("killed")
    next(feed)
    with ThreadPoolExecutor() as threads, db.lock("strong", key, lease=WAIT_MAX):
        writers = [threads.submit(write, writer) for writer in range(3)]
        try:
            wait_until(lambda: min(done) >= 5)
            dev.dev("node kill n1")
            before = max(done)
            wait_until(lambda: min(done) >= before + 5 or any(writer.done() for writer in writers))
            db.put("killed", "after", "v")
            assert any(change.key == "after" for page in feed for change in page.changes)
        finally:
            stop.set()
            dev.dev("node start n1")
    dev.wait_until_settled()
    for writer, rounds in enumerate(done):
        writers[writer].result()
        assert db.counter("counters", f"{key}{writer}") == rounds
        assert db.counter("strong", f"{key}{writer}") == rounds
        assert [item.values for item in db.items("sorted", f"{key}{writer}")] == [[b"v"]] * rounds


def test_client_fails_over_from_unresponsive_node(dev: DevCluster, db: Client, key: str) -> None:
    db.get("counters", key)  # Fetch the cluster time now, so that the write itself has to fail over.
    dev.dev("node pause n1")
    try:
        db.increment("counters", key, timeout=30)
    finally:
        dev.dev("node resume n1")
    dev.wait_until_settled()
    assert db.counter("counters", key) == 1


def test_updates_succeed_on_both_sides_of_network_partition(dev: DevCluster, db: Client, key: str) -> None:
    db.put("default", key, "a", w=3, pw=3)
    dev.dev("cut n3")
    try:
        db.update("default", key, lambda values: values[0] + b"b")
        dev.client(dev.nodes[2], timeout=20).update("default", key, lambda values: values[0] + b"c", r=1, w=1)
    finally:
        dev.dev("heal")
    dev.wait_until_settled()
    assert sorted(db.get("default", key).values) == [b"ab", b"ac"]


@pytest.mark.parametrize("fault", ["hang up", "html"])
def test_write_with_lost_response_is_applied_once(dev: DevCluster, db: Client, key: str, fault: Any) -> None:
    with Proxy(fault, WRITES).in_front_of(dev.nodes[0]) as proxy:

        def through_proxy() -> Client:
            return dev.client(proxy.address, dev.nodes[1])

        assert {through_proxy().put("default", key, "v").op_id} == proxy.op_ids()
        for bucket in ("counters", "strong"):
            through_proxy().increment(bucket, key, 5)
        for bucket in ("default", "strong"):
            through_proxy().update(bucket, f"{key}/update", lambda values: b"".join(values) + b"x")
    assert len(proxy.intercepted) == 5
    assert db.get("default", key, r=3).values == [b"v"]
    assert db.counter("counters", key, r=3) == db.counter("strong", key) == 5
    assert (
        db.get("default", f"{key}/update", r=3).values == db.get("strong", f"{key}/update").values == [b"x"]
    )


def test_proxy_html_response_gives_retryable_unknown_outcome(dev: DevCluster, db: Client, key: str) -> None:
    with Proxy("html 200").in_front_of(dev.nodes[0]) as proxy, dev.client(proxy.address) as behind:
        with pytest.raises(BadAnswer, match="proxy"):
            behind.get("default", key)
        proxy.intercepted.clear()
        with pytest.raises(UnknownOutcome, match="proxy") as unknown:
            behind.increment("counters", key)
    assert unknown.value.maybe_applied and isinstance(unknown.value.__cause__, BadAnswer)
    assert proxy.intercepted.pop(0).url.path == "/v1/nodes"
    assert proxy.op_ids() == {unknown.value.op_id}
    assert [request.url.params.get("retry") for request in proxy.intercepted] == [None, "true", "true"]
    db.increment("counters", key, again=unknown.value.op_id)
    assert db.counter("counters", key, r=3) == 1


@pytest.mark.parametrize("bucket", ["counters", "strong"])
def test_retry_on_busy_key_is_deduplicated(dev: DevCluster, db: Client, key: str, bucket: str) -> None:
    proxy = Proxy("hang up", WRITES, lambda: [db.increment(bucket, key) for _ in range(160)])
    with proxy.in_front_of(dev.nodes[0]):
        dev.client(proxy.address, dev.nodes[1]).increment(bucket, key, 1000)
    assert db.counter(bucket, key) == 1160


@pytest.mark.parametrize("seconds", [-600, 25])
def test_client_clock_skew_does_not_affect_writes(
    dev: DevCluster, db: Client, key: str, seconds: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    db.put("latest", key, "first")
    true_ns = time.time_ns
    monkeypatch.setattr(time, "time_ns", lambda: true_ns() + seconds * 10**9)
    monkeypatch.setattr(time, "time", lambda: time.time_ns() / 1e9)
    with dev.client() as wrong:
        assert wrong.increment("strong", key) == 1
        wrong.put("latest", key, "second", ttl=300)
    assert db.get("latest", key).values == [b"second"]


def test_write_gets_new_op_id_after_cluster_time_moves_back(db: Client, key: str) -> None:
    db._cluster.ids.observe_time(str(time.time_ns() // 10**6 + 60_000), time.monotonic())
    assert db.increment("strong", key) == 1


@pytest.mark.parametrize("sign", [None, "fork", "pause", "closed", "reconnected", "reset"])
def test_writer_id_is_reused_unless_process_may_be_a_copy(
    db: Client, key: str, sign: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Only a change of the sign may end the writer, however slow this machine is.
    clocks = {"monotonic": time.monotonic(), "time": time.time()}
    monkeypatch.setattr(
        "quorate_client._op_ids.time",
        SimpleNamespace(monotonic=lambda: clocks["monotonic"], time=lambda: clocks["time"]),
    )
    first = db.put("default", key, "v").op_id
    if sign == "fork":
        monkeypatch.setattr(os, "getpid", lambda: -1)
    elif sign == "pause":
        clocks = {name: now + 6 for name, now in clocks.items()}
    elif sign == "reset":
        for idle in db._cluster.pools.current()._idle.values():
            for connection in idle:
                connection._socket.shutdown(socket.SHUT_RDWR)
    elif sign:
        db.close()
    if sign == "reconnected":
        db.get("default", key)
    second = db._cluster.ids.allocate(has_timestamp=False)
    assert (second[12:28] == first[12:28]) == (sign is None)


def test_total_outage_raises_unavailable() -> None:
    db = Client(["http://127.0.0.1:1", "http://127.0.0.1:2"], token="t", timeout=2)
    with pytest.raises(Unavailable, match="127.0.0.1:.*refused.*Check") as down:
        db.put("default", "k", "v")
    assert not down.value.maybe_applied
    with pytest.raises(Unavailable):
        next(db.feed("default", retry_for=0))
    with pytest.raises(Unavailable), db.lock("strong", "k", wait=0):
        pass
    with pytest.raises(UnknownOutcome):
        db.put("default", "k", "v", again="01a2bf0a8242794b984a16e24c95d53f")


def test_invalid_token_raises_denied(dev: DevCluster, db: Client, key: str) -> None:
    with pytest.raises(Denied, match="token") as denied:
        Client(dev.nodes, token="wrong").put("default", key, "v")
    assert not denied.value.maybe_applied and db.get("default", key).values == []


@pytest.mark.parametrize("is_valid", [False, True])
def test_denied_call_is_not_retried(dev: DevCluster, key: str, is_valid: bool) -> None:
    token = dev.run("tls", "token", "--ca", dev.ca.parent, "--role", "read") if is_valid else "wrong"
    with Client(dev.nodes, token=token, timeout=WAIT_MAX) as db:
        with pytest.raises(Denied):
            db.put("default", key, bytes(4_000_000))
        with pytest.raises(Denied):
            db.update("default", key, lambda _: "v")
        with pytest.raises(Denied), db.lock("strong", key, lease=WAIT_MAX):
            pass
        with pytest.raises(BatchError, match="nothing was applied") as failed:
            db.delete_many("default", [key, f"{key}2"])
        assert [type(it) for it in failed.value.results] == [Denied] * 2
        if not is_valid:
            with pytest.raises(Denied):
                db.wait("default", key)
            with pytest.raises(Denied):
                next(db.feed("default"))
        assert all(node.failed_at < 0 for node in db._cluster.nodes)


def test_tls_trusts_only_configured_ca(dev: DevCluster, key: str, tmp_path: Path) -> None:
    nodes = [node.replace("http:", "https:") for node in dev.nodes]
    dev.run("tls", "ca", "--out", tmp_path / "other")
    for other in (tmp_path / "other" / "ca.pem", None):
        with pytest.raises(Untrusted, match="CA"):
            Client(nodes, token=dev.token, ca=other).put("default", key, "untrusted")
    Client(nodes, token=dev.token, ca=dev.ca).put("default", key, "trusted")
    strict = ssl.create_default_context(cafile=dev.ca)
    strict.verify_flags |= ssl.VERIFY_X509_STRICT  # The default from Python 3.13 on.
    assert Client(nodes, token=dev.token, ca=strict).get("default", key).values == [b"trusted"]


@pytest.mark.parametrize(
    "wrong",
    [
        {"nodes": []},
        {"nodes": "127.0.0.1:8400"},
        {"nodes": "http://db:port"},
        {"token": "two\nlines"},
        {"ca": "missing.pem"},
        {"nodes": "http://localhost:8400", "ca": __file__},
    ],
)
def test_constructor_rejects_invalid_settings(wrong: dict[str, Any]) -> None:
    with pytest.raises(InvalidArgument):
        Client(**{"nodes": "https://db:8400", "token": "t", **wrong})


@pytest.mark.parametrize("client_class", [Client, AsyncClient])
def test_unencrypted_address_of_another_machine_needs_plaintext(client_class: Any) -> None:
    local = [f"http://{host}:1" for host in ("LOCALHOST", "127.0.0.2", "[::1]", "[::ffff:127.0.0.1]")]
    client_class([*local, "https://db"], token="t")
    for host in "db", "192.0.2.1", "[2001:db8::1]", "127.0.0.1.example", "localhost.example":
        nodes = [*local, f"http://{host}"]
        with pytest.raises(InvalidArgument, match="plaintext=True"):
            client_class(nodes, token="t")
        client_class(nodes, token="t", plaintext=True)


@pytest.mark.parametrize(
    "wrong",
    [
        {"key": ""},
        {"key": "k" * 100_000},
        {"value": bytes(2 << 20)},
        {"value": bytes(20 << 20)},
        {"context": "nonsense"},
        {"content_type": "a\r\nb"},
        {"ttl": -1},
        {"timeout": 0},
        {"w": 9},
        {"misspelt": 1},
    ],
    ids=lambda wrong: next(iter(wrong)),
)
def test_put_rejects_invalid_arguments(db: Client, key: str, wrong: dict[str, Any]) -> None:
    with pytest.raises(InvalidArgument):
        db.put(**{"bucket": "default", "key": key, "value": "v", **wrong})

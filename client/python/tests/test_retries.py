"""The load that retries cause, with a simulated clock and scripted nodes."""

import json
import math
import time
from dataclasses import dataclass, field

import pytest

from quorate_client import BatchError, Client, Got, Unavailable, UnknownOutcome, Written, _drivers
from quorate_client._errors import with_code
from quorate_client._http import Address, Deadline, Reply
from quorate_client._pool import ConnectionPool
from quorate_client._steps import Pause, Step, Steps, Timer


@dataclass
class FakeCluster:
    """The node `given` rejects reads for a while. It lists other nodes, which never respond."""

    now: float = 0
    overloaded_until: float = 0
    retry_after: bytes = b"0"
    others: int = 0
    seconds_per_key: float = 0
    seconds_per_byte: float = 0
    replies: list[Reply] = field(default_factory=list)
    attempts: list[float] = field(default_factory=list)
    hosts: set[str] = field(default_factory=set)

    def wait(self, step: Step) -> None:
        self.now += step.seconds

    def exchange(self, address: Address, request: bytes, deadline: Deadline, _: float) -> Steps[Reply]:
        self.hosts.add(address.host)
        if address.host not in ("given", "localhost"):
            yield Pause(deadline.remaining())
            raise with_code(UnknownOutcome("timed out"), "no_answer")
        if request.startswith(b"GET /v1/nodes"):
            nodes = [{"site": "eu", "http": f"other{number}:1"} for number in range(self.others)]
            return Reply(200, {b"x-quorate-site": b"eu"}, json.dumps({"nodes": nodes}).encode())
        self.attempts.append(self.now)
        if self.replies:
            return self.replies.pop(0)
        if request.startswith(b"POST /kv/_batch"):
            operations = json.loads(request.partition(b"\r\n\r\n")[2])["operations"]
            needed = len(operations) * self.seconds_per_key + len(request) * self.seconds_per_byte
            if needed > deadline.remaining():
                yield Pause(deadline.remaining())
                raise with_code(UnknownOutcome("timed out"), "no_answer")
            yield Pause(needed)
            results = [it | {"siblings": [], "context": "c", "durable_on": 2} for it in operations]
            return Reply(200, {}, json.dumps({"results": results}).encode())
        if self.now >= self.overloaded_until:
            return Reply(404, {}, b'{"key": "k", "siblings": []}')
        rejection = b'{"error": {"code": "overloaded", "message": "busy"}}'
        return Reply(503, {b"retry-after": self.retry_after}, rejection)


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> FakeCluster:
    cluster = FakeCluster()
    monkeypatch.setattr(time, "monotonic", lambda: cluster.now)
    monkeypatch.setattr(_drivers, "_block", cluster.wait)
    monkeypatch.setattr(ConnectionPool, "exchange", cluster.exchange)
    return cluster


def test_retry_budget_limits_retries_without_failing_calls(cluster: FakeCluster) -> None:
    db = Client("https://given", token="t")
    cluster.overloaded_until = 1000
    for _ in range(500):
        with pytest.raises(Unavailable, match="busy"):
            db.get("b", "k", timeout=0.05)
    assert 100 < len(cluster.attempts) - 500 <= 100 + 10 * cluster.now
    cluster.overloaded_until = cluster.now + 2
    assert db.get("b", "k").key == "k"


def test_retry_honours_retry_after(cluster: FakeCluster) -> None:
    cluster.overloaded_until = 5
    cluster.retry_after = b"3"
    Client("https://given", token="t").get("b", "k")
    assert [int(at) for at in cluster.attempts] == [0, 3, 6]


@pytest.mark.parametrize(
    "rejection",
    [
        *(Reply(status, {}, b"") for status in (401, 404, 413)),
        Reply(403, {}, b'{"error": {"code": "denied", "message": "no"}}'),
        Reply(400, {}, b'{"error": {"code": "invalid_argument", "message": "no", "limit": "future_date"}}'),
    ],
)
def test_unknown_outcome_keeps_op_id_after_rejected_retry(cluster: FakeCluster, rejection: Reply) -> None:
    db = Client("https://given", token="t")
    cluster.replies = [Reply(504, {}, b""), rejection] * 2
    with pytest.raises(UnknownOutcome) as single:
        db.increment("b", "k")
    with pytest.raises(BatchError, match="unknown outcome: 2") as batch:
        db.put_many("b", [("k", "v"), ("l", "v")])
    assert (batch.value.code, batch.value.maybe_applied) == ("unknown_outcome", True)
    for error in (single.value, *batch.value.results):
        assert isinstance(error, UnknownOutcome)
        assert error.op_id and error.op_id in str(error)
    assert len(cluster.attempts) == 4


def test_batch_is_split_after_timeout(cluster: FakeCluster) -> None:
    cluster.seconds_per_key = 6
    keys = [str(number) for number in range(200)]
    results = Client("https://given", token="t").get_many("b", keys)
    assert [isinstance(got, Got) and got.key for got in results] == keys


@pytest.mark.parametrize(("seconds_per_byte", "requests"), [(0, 2), (1e-5, 6)])
def test_batch_size_follows_the_link(cluster: FakeCluster, seconds_per_byte: float, requests: int) -> None:
    cluster.seconds_per_byte = seconds_per_byte
    values = {str(number): bytes(10_000) for number in range(64)}
    results = Client("https://given", token="t", timeout=10).put_many("b", values)
    assert [type(result) for result in results] == [Written] * 64
    assert len(cluster.attempts) == requests


@pytest.mark.parametrize(("total", "is_extended"), [(400, True), (4000, False), (math.inf, False)])
def test_batch_outlasts_its_share_only_if_its_response_will_be_complete(
    cluster: FakeCluster, total: float, is_extended: bool
) -> None:
    deadline = Deadline(Timer(9, is_strict=True), 3)
    deadline.may_extend = deadline.is_divisible = True
    for cluster.now in (0, 2):
        deadline.record_received(100, total)
    assert deadline.remaining() == (3 if is_extended else 1)


@pytest.mark.parametrize(("limit", "is_marked"), [("key_queue", 0), ("disk_full", 0), ("waiters", 1)])
def test_only_limit_of_the_node_marks_it_as_failed(cluster: FakeCluster, limit: str, is_marked: int) -> None:
    error = {"code": "overloaded", "message": "no", "limit": limit}
    cluster.replies = [Reply(503, {}, json.dumps({"error": error}).encode())]
    db = Client("https://given", token="t")
    db.get("b", "k")
    assert sum(node.failed_at >= 0 for node in db._cluster.nodes) == is_marked


@pytest.mark.parametrize(("timeout", "seconds_max"), [(None, 41), (10, 11)])
def test_batch_splitting_stops_if_no_node_responds(
    cluster: FakeCluster, timeout: int | None, seconds_max: int
) -> None:
    cluster.seconds_per_key = 1000
    with pytest.raises(BatchError) as failed:
        Client("https://given", token="t").get_many("b", ["k"] * 1000, timeout=timeout)
    assert [type(error) for error in failed.value.results] == [Unavailable] * 1000
    assert cluster.now < seconds_max


def test_unreachable_discovered_nodes_do_not_fail_calls(cluster: FakeCluster) -> None:
    db = Client("https://given", token="t")
    cluster.others = 50
    cluster.overloaded_until = 1
    assert db.get("b", "k").key == "k"
    recovered = cluster.now
    db.get("b", "k")
    assert cluster.now == recovered > 3


@pytest.mark.parametrize(("plaintext", "hosts"), [(False, {"localhost"}), (True, {"localhost", "other0"})])
def test_discovered_node_gets_unencrypted_token_only_on_request(
    cluster: FakeCluster, plaintext: bool, hosts: set[str]
) -> None:
    cluster.others = 1
    cluster.overloaded_until = 1
    Client("http://localhost", token="t", plaintext=plaintext).get("b", "k")
    assert cluster.hosts == hosts

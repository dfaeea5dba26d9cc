"""The load that retries cause. Time is simulated, and a script plays the nodes."""

import json
import time
from dataclasses import dataclass, field

import pytest

from quorate_client import Client, Got, Unavailable, UnknownOutcome, _drivers
from quorate_client._errors import coded
from quorate_client._http import Address, Deadline, Reply
from quorate_client._pool import Pool
from quorate_client._steps import Pause, Step, Steps


@dataclass
class World:
    """The node `given` refuses reads for a time. It names other nodes, which never answer."""

    now: float = 0
    overloaded_until: float = 0
    retry_after: bytes = b"0"
    others: int = 0
    seconds_per_key: float = 0
    attempts: list[float] = field(default_factory=list)

    def wait(self, step: Step) -> None:
        self.now += step.seconds

    def exchange(self, address: Address, request: bytes, deadline: Deadline, _: float) -> Steps[Reply]:
        if address.host != "given":
            yield Pause(deadline.left())
            raise coded(UnknownOutcome("timed out"), "no_answer")
        if request.startswith(b"GET /v1/nodes"):
            nodes = [{"site": "eu", "http": f"other{number}:1"} for number in range(self.others)]
            return Reply(200, {b"x-quorate-site": b"eu"}, json.dumps({"nodes": nodes}).encode())
        self.attempts.append(self.now)
        if request.startswith(b"POST /kv/_batch"):
            operations = json.loads(request.partition(b"\r\n\r\n")[2])["operations"]
            needed = len(operations) * self.seconds_per_key
            if needed > deadline.left():
                yield Pause(deadline.left())
                raise coded(UnknownOutcome("timed out"), "no_answer")
            yield Pause(needed)
            results = [{"key_base64": it["key_base64"], "siblings": []} for it in operations]
            return Reply(200, {}, json.dumps({"results": results}).encode())
        if self.now >= self.overloaded_until:
            return Reply(404, {}, b'{"key": "k", "siblings": []}')
        refusal = b'{"error": {"code": "overloaded", "message": "busy"}}'
        return Reply(503, {b"retry-after": self.retry_after}, refusal)


@pytest.fixture
def world(monkeypatch: pytest.MonkeyPatch) -> World:
    world = World()
    monkeypatch.setattr(time, "monotonic", lambda: world.now)
    monkeypatch.setattr(_drivers, "_block", world.wait)
    monkeypatch.setattr(Pool, "exchange", world.exchange)
    return world


def test_the_budget_bounds_the_retries_but_fails_no_call(world: World) -> None:
    db = Client("http://given", token="t")
    world.overloaded_until = 1000
    for _ in range(500):
        with pytest.raises(Unavailable, match="busy"):
            db.get("b", "k", timeout=0.05)
    assert 100 < len(world.attempts) - 500 <= 100 + 10 * world.now
    world.overloaded_until = world.now + 2
    assert db.get("b", "k").key == "k"


def test_a_retry_waits_as_long_as_the_node_asks(world: World) -> None:
    world.overloaded_until = 5
    world.retry_after = b"3"
    Client("http://given", token="t").get("b", "k")
    assert [int(at) for at in world.attempts] == [0, 3, 6]


def test_a_batch_that_times_out_is_split(world: World) -> None:
    world.seconds_per_key = 6
    keys = [str(number) for number in range(200)]
    results = Client("http://given", token="t").get_many("b", keys)
    assert [isinstance(got, Got) and got.key for got in results] == keys


@pytest.mark.parametrize(("timeout", "seconds_max"), [(None, 41), (10, 11)])
def test_splitting_ends_if_no_node_answers(world: World, timeout: int | None, seconds_max: int) -> None:
    world.seconds_per_key = 1000
    results = Client("http://given", token="t").get_many("b", ["k"] * 1000, timeout=timeout)
    assert [type(error) for error in results] == [Unavailable] * 1000
    assert world.now < seconds_max


def test_discovered_nodes_out_of_reach_fail_no_call(world: World) -> None:
    db = Client("http://given", token="t")
    world.others = 50
    world.overloaded_until = 1
    assert db.get("b", "k").key == "k"
    recovered = world.now
    db.get("b", "k")
    assert world.now == recovered > 3

"""One request: how it is encoded, its operation id, and what its failures mean together.

Once an attempt of a write may have reached a node, no later refusal makes its outcome "not applied", unless
the node calls it definite.
"""

import json
import math
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, TypeVar
from urllib.parse import quote_from_bytes

from ._answers import result_of
from ._arguments import duration, to_bytes
from ._cluster import Cluster, Message, Node
from ._errors import BadAnswer, QuorateError, Unavailable, UnknownOutcome, converted
from ._http import Deadline, Reply
from ._ids import date_of
from ._pool import Lane
from ._results import Json
from ._retry import Attempts, is_retried
from ._steps import Steps, Timer

T = TypeVar("T")

# The most seconds that a node gets for an attempt. With a wait, that is below the 50 of common proxies.
_NODE_TIMEOUT_MAX = 40


@dataclass(slots=True)
class Request:
    method: str
    path: str
    query: dict[str, Any] = field(default_factory=dict)
    """Parameters that are None or `...` are not sent."""
    headers: dict[str, str] = field(default_factory=dict)
    body: bytes = b""
    lane: Lane = "plain"
    waits_until: float | None = None
    """Until when the node may wait for a change. The timeout begins after that."""
    expires_ms: int | None = None
    """The cluster's time at which the value must expire, instead of a ttl."""
    has_op_id: bool = False
    has_read: bool = False
    """True if the write follows from a read. The same call would read again, and send another write."""

    op_id: str | None = None
    is_unknown: bool = False
    """True if an earlier attempt may have been applied."""
    dated_at: float = -math.inf
    node: Node | None = None
    """The node of the last attempt."""

    def needs_id(self) -> bool:
        return self.has_op_id and not self.op_id

    def begin(self, cluster: Cluster) -> None:
        """Gives a write its id, just before it is first sent."""
        if not self.needs_id():
            return
        self.dated_at = time.monotonic()
        self.op_id = cluster.ids.begin(is_dated=cluster.has_time or cluster.ids.is_fresh())
        if self.expires_ms is not None:
            # The id's date is the cluster's time. A value that has expired meanwhile gets no ttl of 0.
            now_ms = date_of(self.op_id) or time.time_ns() // 10**6
            self.query["ttl"] = f"{max(self.expires_ms - now_ms, 1)}ms"

    def succeeded(self, cluster: Cluster, *, was_resent: bool) -> None:
        if self.op_id and not self.is_unknown and not was_resent:
            cluster.ids.end(self.op_id)

    def failed(self, cluster: Cluster, error: QuorateError) -> None:
        """Records the failure of one attempt."""
        if isinstance(error, UnknownOutcome) or (isinstance(error, BadAnswer) and not error._is_final):
            self.is_unknown = self.method != "GET"
        if self.is_unknown:
            error._is_final |= error.limit == "future_date"
        elif self.op_id and error.code in ("conflict", "not_found"):
            cluster.ids.end(self.op_id)
        elif self.op_id and (error.limit == "future_date" or not date_of(self.op_id)):
            # While nothing can have been applied, the write may take an id with a better date.
            self.op_id = None

    def verdict(self, last: QuorateError) -> QuorateError:
        """Returns the error for the caller, given the failure that has ended the attempts."""
        if last._is_definite:
            return last
        if not self.is_unknown:
            # A stopping node says "unknown" to reads too.
            return converted(last, Unavailable) if isinstance(last, UnknownOutcome) else last
        op_id = self.op_id if is_retried(last) and not self.has_read else None
        # The outcome of the last attempt does not hold for the earlier ones.
        why = last._without_outcome or str(last)
        advice = f"Retry it with again={op_id!r}" if op_id else "Read the key before you retry"
        error = UnknownOutcome(f"the write may or may not have been applied: {why}. {advice}")
        error.op_id = op_id
        error.limit = last.limit
        error.cause_code = last.cause_code
        error.__cause__ = last
        return error


def call(
    cluster: Cluster, request: Request, parse: Callable[[Json, Reply], T], timer: Timer | None = None
) -> Steps[T]:
    """Sends a request until it succeeds, fails for good, or runs out of time."""

    def attempt(node: Node, deadline: Deadline) -> "Steps[T]":
        request.begin(cluster)
        request.node = node
        try:
            reply = yield from cluster.exchange(node, _encode(request, deadline.left()), deadline)
            result = result_of(node.address, reply, parse)
        except QuorateError as error:
            request.failed(cluster, error)
            raise
        request.succeeded(cluster, was_resent=b"x-quorate-resent" in reply.headers)
        return result

    timer = timer or cluster.timer()
    if request.waits_until is not None:
        timer.reset(timer.timeout + max(request.waits_until - time.monotonic(), 0))
    try:
        return (yield from Attempts(cluster, timer, request.lane, needs_time=request.needs_id).run(attempt))
    except QuorateError as last:
        error = request.verdict(last)
    raise error


def node_timeout(seconds: float) -> float:
    """The node gives up before the client does, so that its answer arrives in time."""
    return min(max(seconds * 0.9, seconds - 0.25, 0.001), _NODE_TIMEOUT_MAX)


def _encode(request: Request, seconds: float) -> Message:
    message = Message(request.method, request.path, request.headers, request.body)
    if request.path.startswith("/v1/"):
        return message
    target = f"{request.path}?op=delete&" if request.method == "DELETE" else f"{request.path}?"
    if request.has_op_id:
        # nginx silently repeats a PUT or DELETE on another node, whose "not applied" would then be false.
        message.method = "POST"
    for name, value in request.query.items():
        if value is not None and value is not ...:
            target += f"{name}={_parameter(value)}&"
    target += f"timeout={duration(node_timeout(seconds))}"
    if request.waits_until is not None:
        message.wait = max(request.waits_until - time.monotonic(), 0)
        target += f"&wait={duration(message.wait)}"
    if request.op_id:
        message.headers = request.headers | {"X-Quorate-Op-Id": request.op_id}
        if request.is_unknown:
            # Without the mark, a node takes an id with a recent date for a first attempt.
            target += "&retry=true"
    message.target = target
    return message


def _parameter(value: Any) -> str:
    text = json.dumps(value) if isinstance(value, (int, float)) else value
    return quote_from_bytes(to_bytes(text), b"")

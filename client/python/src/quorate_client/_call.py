"""One request: its encoding, its operation id, and its outcome across all attempts.

Once an attempt of a write may have reached a node, a later rejection cannot turn the outcome into "not
applied", unless the node marks the rejection as definite.
"""

import json
import math
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, TypeVar
from urllib.parse import quote_from_bytes

from ._arguments import duration, to_bytes
from ._cluster import Cluster, HttpRequest, Node
from ._errors import BadAnswer, QuorateError, Unavailable, UnknownOutcome, convert_error
from ._http import Deadline, Reply
from ._latency import RequestKind
from ._op_ids import timestamp_of
from ._pool import TrafficClass
from ._responses import parse_response
from ._results import Json
from ._retry import RetryLoop, is_id_forgotten, is_retryable
from ._steps import Steps, Timer

T = TypeVar("T")

# The longest timeout sent to a node, in seconds. Even with a long poll, it is below proxies' usual 50 s.
_NODE_TIMEOUT_MAX = 40


@dataclass(slots=True)
class Request:
    method: str
    path: str
    query: dict[str, Any] = field(default_factory=dict)
    """Parameters that are None or `...` are not sent."""
    headers: dict[str, str] = field(default_factory=dict)
    body: bytes = b""
    traffic: TrafficClass = "plain"
    waits_until: float | None = None
    """The monotonic time until which the node may wait for a change. The timeout starts afterwards."""
    expires_ms: int | None = None
    """When the value expires, in Unix milliseconds of cluster time. Overrides the TTL."""
    has_op_id: bool = False
    follows_read: bool = False
    """True if the write depends on a read, so that repeating the call would send a different write."""
    is_page: bool = False
    """True for a page of a listing or a feed, whose size the caller does not choose."""

    op_id: str | None = None
    maybe_applied: bool = False
    """True if an earlier attempt may have been applied."""
    id_assigned_at: float = -math.inf
    node: Node | None = None
    """The node of the last attempt."""

    def kind(self) -> RequestKind | None:
        """Returns None if the duration is unpredictable, as for a key listing."""
        if "key" not in self.query and not self.path.startswith("/index/"):
            return None
        return RequestKind(self.method == "GET", self.path, self.query.get("sites"))

    def needs_id(self) -> bool:
        return self.has_op_id and not self.op_id

    def assign_id(self, cluster: Cluster) -> None:
        """Assigns a write its operation id, just before the first attempt."""
        if not self.needs_id():
            return
        self.id_assigned_at = time.monotonic()
        self.op_id = cluster.ids.allocate(has_timestamp=cluster.has_time or cluster.ids.is_fresh())
        if self.expires_ms is not None:
            # The id holds the cluster time. Use at least 1 ms, because a TTL of zero means no expiry.
            now_ms = timestamp_of(self.op_id) or time.time_ns() // 10**6
            self.query["ttl"] = f"{max(self.expires_ms - now_ms, 1)}ms"

    def record_success(self, cluster: Cluster, *, was_resent: bool) -> None:
        if self.op_id and not self.maybe_applied and not was_resent:
            cluster.ids.release(self.op_id)

    def record_failure(self, cluster: Cluster, error: QuorateError) -> None:
        """Records the failure of one attempt."""
        if isinstance(error, UnknownOutcome) or (isinstance(error, BadAnswer) and not error._is_final):
            self.maybe_applied = self.method != "GET"
        if self.maybe_applied:
            error._is_final |= error.limit == "future_date"
        elif self.op_id and error.code in ("conflict", "not_found"):
            cluster.ids.release(self.op_id)
        elif self.op_id and (error.limit == "future_date" or not timestamp_of(self.op_id)):
            # No attempt can have been applied, so replace an id with a future or missing timestamp.
            self.op_id = None

    def final_error(self, last: QuorateError) -> QuorateError:
        """Returns the error to raise to the caller, given the last attempt's failure."""
        if last._is_definite:
            return last
        if not self.maybe_applied:
            # A node that is shutting down reports an unknown outcome even for reads.
            return convert_error(last, Unavailable) if isinstance(last, UnknownOutcome) else last
        # Keep the id even after a permanent rejection: the caller can remove its cause, and then retry.
        op_id = None if self.follows_read or is_id_forgotten(last) else self.op_id
        # Omit the last attempt's "nothing was applied", because an earlier attempt may have been applied.
        why = last._without_outcome or str(last)
        advice = f"Retry it with again={op_id!r}" if op_id else "Read the key before you retry"
        error = UnknownOutcome(f"the write may or may not have been applied: {why}. {advice}")
        error.op_id = op_id
        error._is_final = not is_retryable(last)
        error.limit = last.limit
        error.cause_code = last.cause_code
        error.__cause__ = last
        return error


def call(
    cluster: Cluster, request: Request, parse: Callable[[Json, Reply], T], timer: Timer | None = None
) -> Steps[T]:
    """Sends a request until it succeeds, fails permanently, or times out."""

    def attempt(node: Node, deadline: Deadline) -> "Steps[T]":
        request.assign_id(cluster)
        request.node = node
        deadline.may_extend = True
        deadline.may_outlast_call = request.is_page or not deadline.timer.is_strict
        try:
            reply = yield from cluster.exchange(node, _encode(request, deadline.remaining()), deadline)
            result = parse_response(node.address, reply, parse)
        except QuorateError as error:
            request.record_failure(cluster, error)
            raise
        request.record_success(cluster, was_resent=b"x-quorate-resent" in reply.headers)
        return result

    timer = timer or cluster.timer()
    if request.waits_until is not None:
        timer.reset(timer.timeout + max(request.waits_until - time.monotonic(), 0))
    try:
        attempts = RetryLoop(cluster, timer, request.traffic, needs_time=request.needs_id)
        return (yield from attempts.run(attempt, request.kind()))
    except QuorateError as last:
        error = request.final_error(last)
    raise error


def node_timeout(seconds: float) -> float:
    """Returns a slightly shorter timeout for the node, so that its error arrives before the deadline."""
    return min(max(seconds * 0.9, seconds - 0.25, 0.001), _NODE_TIMEOUT_MAX)


def _encode(request: Request, seconds: float) -> HttpRequest:
    message = HttpRequest(request.method, request.path, request.headers, request.body)
    if request.path.startswith("/v1/"):
        return message
    target = f"{request.path}?op=delete&" if request.method == "DELETE" else f"{request.path}?"
    if request.has_op_id:
        # nginx silently retries a PUT or DELETE on another node, making "not applied" unreliable.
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
        if request.maybe_applied:
            # Without this flag, a node treats a recently created id as a first attempt.
            target += "&retry=true"
    message.target = target
    return message


def _parameter(value: Any) -> str:
    text = json.dumps(value) if isinstance(value, (int, float)) else value
    return quote_from_bytes(to_bytes(text), b"")

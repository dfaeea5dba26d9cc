"""Watches one attempt for a slow or unresponsive node.

An overdue read is hedged. A write never is, because two attempts can have different outcomes: an overdue
write only makes new calls avoid the node. Any attempt fails once its node also ignores a health probe to
which another node responds, and the usual retry rules then apply.
"""

import math
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Generic, TypeVar

from ._cluster import Cluster, HttpRequest, Node
from ._errors import QuorateError, concerns_request
from ._http import LARGE_MESSAGE_BYTES, Deadline
from ._latency import RequestKind
from ._steps import Pause, Steps, Timer, race

T = TypeVar("T")

# Times are in seconds.
_TICK = 0.05
_PROBE_AFTER = 0.25
_VERIFY_TIMEOUT_MIN = 1
# A large upload fills the link, which then delays or loses probes. Its node has this much longer to respond.
_UPLOAD_SILENCE = 2
_QUERY_ALLOWANCE = 0.25
_ALLOWANCE_PER_BYTE = 1e-6
# A request that takes this many times the slow threshold counts even if the node completes others.
_VERY_SLOW = 8


class Watchdog(Generic[T]):
    has_hedge_won = False

    def __init__(
        self,
        cluster: Cluster,
        node: Node,
        deadline: Deadline,
        attempt: Callable[[Node, Deadline], Steps[T]],
        kind: RequestKind | None,
    ) -> None:
        """`kind` is None if the duration is unpredictable. Such a request is never overdue."""
        self._cluster = cluster
        self._node = node
        self._deadline = deadline
        self._attempt = attempt
        self._kind = kind
        self._began = time.monotonic()

    def run(self) -> Steps[T]:
        cluster, kind = self._cluster, self._kind
        attempt = self._attempt(self._node, self._deadline)
        result = yield from (race(attempt, self._watch()) if len(cluster.nodes) > 1 else attempt)
        if kind:
            now = time.monotonic()
            cluster.latencies.record(kind, now - self._began)
            if kind.is_read:
                cluster.hedges.deposit()
            else:
                self._node.wrote_at = now
        return result

    def _watch(self) -> Steps[T]:
        """Returns the result of a hedge, or raises `TimeoutError` to fail the attempt."""
        node, kind = self._node, self._kind
        threshold = self._cluster.latencies.slow_threshold(kind) if kind else math.inf
        if kind and not kind.path.startswith("/kv/"):
            threshold += _QUERY_ALLOWANCE
        may_hedge = kind is not None and kind.is_read
        # Count ticks instead of reading the clock, so that a blocked event loop counts as one tick.
        ticked = 0.0
        while True:
            tick = min(threshold / 2, _TICK)
            yield Pause(tick)
            ticked += tick
            waited = ticked - _transfer_time(self._deadline.request_bytes)
            if self._deadline.response_bytes or waited < min(threshold, _PROBE_AFTER):
                continue
            # The duration of a large upload depends on the link, and says nothing about the node.
            if kind and waited >= threshold and self._deadline.request_bytes <= LARGE_MESSAGE_BYTES:
                # Only writes show progress here, because a node with a slow disk still serves reads.
                is_stalled = not kind.is_read and time.monotonic() - node.wrote_at >= threshold
                if is_stalled or waited >= _VERY_SLOW * threshold:
                    node.mark_slow(waited)
            other = yield from self._find_alternative()
            if other is None:
                continue
            if may_hedge and waited >= threshold and self._cluster.hedges.withdraw():
                may_hedge = False
                with suppress(QuorateError):  # The first attempt may still succeed.
                    return (yield from self._hedge(other, waited))
            elif waited >= _PROBE_AFTER:
                yield from self._probe_health(other)
                if self._is_unresponsive():
                    raise TimeoutError("no response to the request or to a health probe")

    def _is_unresponsive(self) -> bool:
        silent_since = max(self._began, self._node.responded_at)
        return self._node.ignored_probe_at > silent_since + self._upload_allowance()

    def _upload_allowance(self) -> float:
        return _UPLOAD_SILENCE if self._deadline.request_bytes > LARGE_MESSAGE_BYTES else 0

    def _find_alternative(self) -> Steps[Node | None]:
        """Returns another node that can take the call. Verifies a discovered node if necessary."""
        now = time.monotonic()

        def is_usable(it: Node) -> bool:
            # A node that has failed ranks last, but may have recovered. One in another site never does.
            return (
                it.avoided_until < math.inf if it.is_verified else max(it.avoided_until, it.next_probe) <= now
            )

        others = [it for it in self._cluster.nodes if it is not self._node and is_usable(it)]
        other = min(others, key=Node.rank, default=None)
        if other is None or other.is_verified:
            return other
        timeout = max(self._cluster.latencies.probe_timeout(), _VERIFY_TIMEOUT_MIN)
        other.next_probe = now + timeout
        with suppress(QuorateError):
            request = HttpRequest("GET", "/v1/nodes", {})
            reply = yield from self._cluster.exchange(other, request, _side_deadline(timeout))
            if self._cluster.learn_nodes(other, reply):
                other.is_verified = True
                return other
        other.avoid()
        return None

    def _hedge(self, other: Node, waited: float) -> Steps[T]:
        deadline = _side_deadline(self._deadline.remaining())
        try:
            result = yield from self._attempt(other, deadline)
        except QuorateError as error:
            if error.code in ("unreachable", "overloaded") and not concerns_request(error):
                other.avoid()
            raise
        self.has_hedge_won = True
        if waited > _transfer_time(deadline.response_bytes):
            self._node.mark_slow(waited)
        return result

    def _probe_health(self, other: Node) -> Steps[None]:
        """Probes the node, unless its state is known or another call is probing it."""
        node, now = self._node, time.monotonic()
        if self._is_unresponsive() or now < max(node.next_probe, node.responded_at + _PROBE_AFTER):
            return
        timeout = self._cluster.latencies.probe_timeout()
        deadline = _side_deadline(timeout + self._upload_allowance())
        node.next_probe = now + deadline.remaining() + _PROBE_AFTER
        if (yield from self._responds(node, deadline)):
            node.next_probe = now
            return
        # Only a timeout counts. A draining node accepts no connections, but completes its requests.
        if deadline.remaining() >= _TICK or node.responded_at >= now:
            return
        # If the other node is silent too, the link may be slow or full, and failing over would not help.
        node.next_probe += timeout
        if other.responded_at < now and not (yield from self._responds(other, _side_deadline(timeout))):
            other.avoid()
        elif node.responded_at < now and not self._deadline.response_bytes:
            node.ignored_probe_at = time.monotonic()
        node.next_probe = time.monotonic() + _PROBE_AFTER

    def _responds(self, node: Node, deadline: Deadline) -> Steps[bool]:
        try:
            yield from self._cluster.exchange(node, HttpRequest("GET", "/health/live", {}), deadline)
        except QuorateError:
            return False
        return True


def _transfer_time(size: int) -> float:
    """Returns the extra time allowed for a large message."""
    return size * _ALLOWANCE_PER_BYTE if size > 16 << 10 else 0


def _side_deadline(seconds: float) -> Deadline:
    """Returns a deadline for a request that runs beside the attempt."""
    timer = Timer(seconds, is_strict=True)
    timer.may_block = False
    return Deadline(timer, seconds)

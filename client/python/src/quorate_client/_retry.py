"""Retries of one request: node selection, backoff, and when to stop.

A request keeps its queue permit during backoff, so an overloaded cluster slows down the whole client.
"""

import math
import time
from collections.abc import Callable
from contextlib import suppress
from typing import TypeVar

from ._cluster import Cluster, HttpRequest, Node
from ._errors import (
    InvalidArgument,
    QuorateError,
    Unavailable,
    UnknownOutcome,
    concerns_request,
    convert_error,
    not_applied,
    with_code,
)
from ._http import Deadline
from ._latency import RequestKind
from ._pool import TrafficClass
from ._responses import parse_rejection
from ._steps import Pause, Steps, Timer, backoff
from ._watchdog import Watchdog

T = TypeVar("T")

# The attempt limit for errors that may be specific to a node. Raised to the number of nodes if greater.
_FEW_ATTEMPTS = 3
# The maximum age of the node list, in seconds: normally, and after a node has failed.
_NODE_LIST_TTL = 60
_NODE_LIST_TTL_AFTER_FAILURE = 5

_NO_RESPONSE_CODES = ("unreachable", "no_answer")
_RETRY_CODES = (*_NO_RESPONSE_CODES, "overloaded", "stale", "unknown_outcome", "index_building", "wrong_site")
_LIMITED_RETRY_CODES = ("unavailable", "internal", "bad_answer", "untrusted")


def is_id_forgotten(error: QuorateError) -> bool:
    """True if the key no longer remembers the operation id, so that no retry can determine the outcome."""
    return isinstance(error, UnknownOutcome) and error.limit is not None


def is_retryable(error: QuorateError) -> bool:
    if error._is_final or is_id_forgotten(error):
        return False
    return error.code in _RETRY_CODES + _LIMITED_RETRY_CODES or error.limit == "future_date"


class RetryLoop:
    def __init__(
        self, cluster: Cluster, timer: Timer, traffic: TrafficClass, *, needs_time: Callable[[], bool]
    ) -> None:
        self._cluster = cluster
        self._timer = timer
        self._traffic = traffic
        self._needs_time = needs_time
        self._failures: dict[Node, QuorateError] = {}
        self._not_before: dict[Node, float] = {}
        self._tried: set[Node] = set()
        self._limited_failures = 0
        self._seconds_for_probes = timer.timeout / 3

    def run(self, attempt: Callable[[Node, Deadline], Steps[T]], kind: RequestKind | None = None) -> Steps[T]:
        """Waits for admission, then repeats `attempt` until it succeeds, fails permanently or times out."""
        return self._cluster.queue(self._traffic).run(self._timer, self._repeat(attempt, kind))

    def _repeat(self, attempt: Callable[[Node, Deadline], Steps[T]], kind: RequestKind | None) -> Steps[T]:
        cluster = self._cluster
        pauses = backoff()
        if self._timer.remaining() <= 0:
            raise self._best_error()
        while True:
            node = min(self._candidates(), key=Node.rank, default=None)
            if node is None:
                backoff_until = min(self._not_before.get(it, 0) for it in cluster.nodes if it.is_verified)
                yield from self._pause(max(backoff_until - time.monotonic(), 0) + next(pauses))
                self._tried.clear()
                continue
            if not node.is_verified and not (yield from self._probe(node)):
                continue
            try:
                if self._needs_discovery():
                    discovery = self._discover(node, time.monotonic())
                    if not (yield from cluster.queue("discovery").run(self._timer, discovery)):
                        continue
                if cluster.mixed_sites_error:
                    advice = "Give the addresses of one site, or choose one with `site`"
                    raise not_applied(InvalidArgument, cluster.mixed_sites_error, advice)
                failed_at = node.failed_at
                deadline = self._attempt_deadline()
                watchdog = Watchdog(cluster, node, deadline, attempt, kind)
                result = yield from (attempt(node, deadline) if self._traffic == "wait" else watchdog.run())
                if node.failed_at == failed_at and not watchdog.has_hedge_won:
                    node.avoided_until = -math.inf
                cluster.budget.deposit()
                self._avoid_rejecting_nodes(served_by=node)
                return result
            except QuorateError as error:
                if not is_retryable(error):
                    if not concerns_request(error):
                        self._avoid_rejecting_nodes(served_by=node)
                    raise
                self._record_failure(node, error)
                is_free = self._traffic != "plain" or error.code in ("unreachable", "wrong_site")
            yield from self._pause(0)
            # If the retry budget is empty, wait instead of failing: the overload may be short.
            while not is_free and not cluster.budget.withdraw():
                yield from self._pause(next(pauses))

    def _candidates(self) -> list[Node]:
        if not self._tried and not self._failures:
            return self._cluster.nodes
        now = time.monotonic()
        return [
            node
            for node in self._cluster.nodes
            if node not in self._tried
            and self._not_before.get(node, 0) <= now
            and (node.is_verified or self._seconds_for_probes > 0)
        ]

    def _usable_count(self) -> int:
        """Counts the nodes, excluding discovered nodes that are unreachable."""
        return len([node for node in self._cluster.nodes if node.is_verified or node.failed_at < 0])

    def _attempt_deadline(self) -> Deadline:
        # Give each attempt only a share of the timeout, to leave time for failover.
        seconds = min(self._timer.timeout / min(self._usable_count(), _FEW_ATTEMPTS), self._timer.remaining())
        return Deadline(self._timer, max(seconds, 0.001))

    def _pause(self, seconds: float) -> Steps[None]:
        # Start no retry in the last tenth of the timeout: an interrupted write has an unknown outcome.
        if self._timer.remaining() - seconds < self._timer.timeout / 10:
            raise self._best_error()
        if seconds:
            yield from self._timer.wait(Pause(seconds))

    def _record_failure(self, node: Node, error: QuorateError) -> None:
        self._failures[node] = error
        self._tried.add(node)
        if concerns_request(error):
            pass  # Only the response of another node can show whether this one is at fault.
        elif error.code == "overloaded":
            node.avoid(error._retry_after or 1)
        else:
            node.avoid()
        if error.code in _NO_RESPONSE_CODES:
            node.is_verified = node.is_seed
        if error.code == "wrong_site":
            self._not_before[node] = math.inf
        elif self._traffic != "lock":  # A lease may be shorter than `Retry-After`.
            self._not_before[node] = time.monotonic() + error._retry_after
        self._limited_failures += error.code not in _RETRY_CODES
        if self._limited_failures >= max(_FEW_ATTEMPTS, self._usable_count()):
            raise self._best_error()

    def _avoid_rejecting_nodes(self, *, served_by: Node) -> None:
        """Avoids the nodes that rejected a request that another served at once: they may be isolated."""
        if served_by not in self._failures:
            for node, error in self._failures.items():
                if concerns_request(error) and not error.limit:
                    node.avoid()

    def _best_error(self) -> QuorateError:
        """Returns the most informative error among the nodes' last failures."""
        if not self._failures:
            return not_applied(Unavailable, "the call timed out before it was sent", "Raise `timeout`")
        errors = list(self._failures.values())
        errors = [error for error in errors if error.code != "wrong_site"] or errors
        rejections = [error for error in errors if error.code not in _NO_RESPONSE_CODES]
        if not rejections:
            tried = "; ".join(f"{node.address}: {error}" for node, error in self._failures.items())
            return Unavailable(f"no node responded ({tried}). Check the addresses and that the nodes are up")
        return (
            convert_error(rejections[-1], InvalidArgument)
            if rejections[-1].code == "wrong_site"
            else rejections[-1]
        )

    def _needs_discovery(self) -> bool:
        if self._needs_time() and not self._cluster.ids.is_fresh():
            return True
        age_max = _NODE_LIST_TTL_AFTER_FAILURE if self._failures else _NODE_LIST_TTL
        return self._traffic != "lock" and time.monotonic() - self._cluster.discovered_at > age_max

    def _discover(self, node: Node, needed_at: float) -> Steps[bool]:
        """Fetches the site, time and node list, unless a concurrent call has just done so.

        Returns False if the node failed during that call, and another node is now preferred.
        """
        if node.failed_at > needed_at and node is not min(self._candidates(), key=Node.rank, default=None):
            return False
        if self._cluster.discovered_at > needed_at:
            return True
        began = time.monotonic()
        yield from Watchdog(self._cluster, node, self._attempt_deadline(), self._fetch_nodes, None).run()
        self._cluster.latencies.record(RequestKind(is_read=True, path="/v1/nodes"), time.monotonic() - began)
        if self._needs_time() and time.monotonic() - began > 1 and not self._cluster.ids.is_fresh():
            # A blocked event loop may have delayed the response, making its cluster time stale.
            yield from self._fetch_nodes(node, self._attempt_deadline())
        self._cluster.discovered_at = time.monotonic()
        return True

    def _probe(self, node: Node) -> Steps[bool]:
        """Probes a discovered node with a short timeout. A failure does not affect the call's outcome."""
        remaining = self._timer.remaining()
        longest = max(self._cluster.latencies.probe_timeout(), 2)
        deadline = Deadline(self._timer, min(self._timer.timeout / 6, remaining / 2, longest))
        with suppress(QuorateError):
            node.is_verified = yield from self._fetch_nodes(node, deadline)
        if not node.is_verified:
            node.avoid()
            self._tried.add(node)
            self._seconds_for_probes -= remaining - self._timer.remaining()
        return node.is_verified

    def _fetch_nodes(self, node: Node, deadline: Deadline) -> Steps[bool]:
        """Returns False if no node list is available, as behind a proxy that forwards only some paths."""
        try:
            reply = yield from self._cluster.exchange(node, HttpRequest("GET", "/v1/nodes", {}), deadline)
            if reply.status in (408, 421, 502, 503, 504):
                raise parse_rejection(node.address, reply)
        except UnknownOutcome as error:
            # Make queued calls avoid the node. Only discovery failed, so this call was not applied.
            node.avoid()
            raise with_code(Unavailable(str(error)), "unreachable") from error
        return self._cluster.learn_nodes(node, reply)

"""The attempts of one request: which node to ask, how long to pause, and when to give up.

A request keeps its turn in the queue while it pauses. So an overloaded cluster slows the whole client down.
"""

import math
import time
from collections.abc import Callable
from contextlib import suppress
from typing import TypeVar

from ._answers import refusal_of
from ._cluster import Cluster, Message, Node
from ._errors import InvalidArgument, QuorateError, Unavailable, UnknownOutcome, coded, converted, not_applied
from ._http import Deadline
from ._pool import Lane
from ._steps import Pause, Steps, Timer, backoff

T = TypeVar("T")

# A request ends after so many failures that another node might not have had, or one for each node.
_FEW = 3
# The age in seconds at which the list of nodes is refreshed: in any case, and after a node has failed.
_REFRESH = 60
_REFRESH_AFTER_FAILURE = 5

_UNANSWERED = ("unreachable", "no_answer")
_RETRIED = (*_UNANSWERED, "overloaded", "stale", "unknown_outcome", "index_building", "wrong_site")
_RETRIED_FEW = ("unavailable", "internal", "bad_answer", "untrusted")


def is_retried(error: QuorateError) -> bool:
    # A busy key that names a limit has forgotten the operation id. No retry can learn the outcome.
    if error._is_final or (isinstance(error, UnknownOutcome) and error.limit is not None):
        return False
    return error.code in _RETRIED + _RETRIED_FEW or error.limit == "future_date"


class Attempts:
    def __init__(self, cluster: Cluster, timer: Timer, lane: Lane, *, needs_time: Callable[[], bool]) -> None:
        self._cluster = cluster
        self._timer = timer
        self._lane = lane
        self._needs_time = needs_time
        self._failures: dict[Node, QuorateError] = {}
        self._not_before: dict[Node, float] = {}
        self._round: set[Node] = set()
        self._few = 0
        self._seconds_for_probes = timer.timeout / 3

    def run(self, attempt: Callable[[Node, Deadline], Steps[T]]) -> Steps[T]:
        """Waits for its turn, and repeats `attempt` until it succeeds, fails for good, or is out of time."""
        return self._cluster.queue(self._lane).run(self._timer, self._repeat(attempt))

    def _repeat(self, attempt: Callable[[Node, Deadline], Steps[T]]) -> Steps[T]:
        cluster = self._cluster
        pauses = backoff()
        if self._timer.left() <= 0:
            raise self._summary()
        while True:
            node = min(self._candidates(), key=Node.rank, default=None)
            if node is None:
                backoff_until = min(self._not_before.get(it, 0) for it in cluster.nodes if it.is_proven)
                yield from self._pause(max(backoff_until - time.monotonic(), 0) + next(pauses))
                self._round.clear()
                continue
            if not node.is_proven and not (yield from self._probe(node)):
                continue
            try:
                if self._needs_discovery():
                    discovery = self._discover(node, time.monotonic())
                    if not (yield from cluster.queue("discovery").run(self._timer, discovery)):
                        continue
                if cluster.mixed_sites:
                    raise InvalidArgument(cluster.mixed_sites)
                failed_at = node.failed_at
                result = yield from attempt(node, self._share())
                if node.failed_at == failed_at:
                    node.avoided_until = -math.inf
                cluster.budget.deposit()
                return result
            except QuorateError as error:
                if not is_retried(error):
                    raise
                self._record(node, error)
                is_free = self._lane != "plain" or error.code in ("unreachable", "wrong_site")
            yield from self._pause(0)
            # Without a token, the request waits instead of failing: the overload may be short.
            while not is_free and not cluster.budget.withdraw():
                yield from self._pause(next(pauses))

    def _candidates(self) -> list[Node]:
        if not self._round and not self._failures:
            return self._cluster.nodes
        now = time.monotonic()
        return [
            node
            for node in self._cluster.nodes
            if node not in self._round
            and self._not_before.get(node, 0) <= now
            and (node.is_proven or self._seconds_for_probes > 0)
        ]

    def _usable(self) -> int:
        """Counts the nodes, without discovered ones that could not be reached."""
        return len([node for node in self._cluster.nodes if node.is_proven or node.failed_at < 0])

    def _share(self) -> Deadline:
        # A node that hangs gets only a share of the time, so that others can still be asked.
        seconds = min(self._timer.timeout / min(self._usable(), _FEW), self._timer.left())
        return Deadline(self._timer, max(seconds, 0.001))

    def _pause(self, seconds: float) -> Steps[None]:
        # No retry begins in the last tenth: the deadline would turn "not applied" into "unknown".
        if self._timer.left() - seconds < self._timer.timeout / 10:
            raise self._summary()
        if seconds:
            yield from self._timer.wait(Pause(seconds))

    def _record(self, node: Node, error: QuorateError) -> None:
        self._failures[node] = error
        self._round.add(node)
        if error.code == "overloaded":
            node.avoid(error._retry_after or 1)
        else:
            node.avoid()
        if error.code in _UNANSWERED:
            node.is_proven = node.is_given
        if error.code == "wrong_site":
            self._not_before[node] = math.inf
        elif self._lane != "lock":  # A lease may be shorter than `Retry-After`.
            self._not_before[node] = time.monotonic() + error._retry_after
        self._few += error.code not in _RETRIED
        if self._few >= max(_FEW, self._usable()):
            raise self._summary()

    def _summary(self) -> QuorateError:
        """Returns the most telling failure of those that the nodes had last."""
        if not self._failures:
            return not_applied(Unavailable, "the call timed out before it was sent", "Raise `timeout`")
        errors = list(self._failures.values())
        errors = [error for error in errors if error.code != "wrong_site"] or errors
        answers = [error for error in errors if error.code not in _UNANSWERED]
        if not answers:
            tried = "; ".join(f"{node.address}: {error}" for node, error in self._failures.items())
            return Unavailable(f"no node responded ({tried}). Check the addresses and that the nodes are up")
        return converted(answers[-1], InvalidArgument) if answers[-1].code == "wrong_site" else answers[-1]

    def _needs_discovery(self) -> bool:
        if self._needs_time() and not self._cluster.ids.is_fresh():
            return True
        age_max = _REFRESH_AFTER_FAILURE if self._failures else _REFRESH
        return self._lane != "lock" and time.monotonic() - self._cluster.discovered_at > age_max

    def _discover(self, node: Node, needed_at: float) -> Steps[bool]:
        """Learns the site, the time and the nodes, unless another call has just done so.

        Returns False if the node has failed that other call, and another one is now better.
        """
        if node.failed_at > needed_at and node is not min(self._candidates(), key=Node.rank, default=None):
            return False
        if self._cluster.discovered_at > needed_at:
            return True
        began = time.monotonic()
        yield from self._ask_nodes(node, self._share())
        if self._needs_time() and time.monotonic() - began > 1 and not self._cluster.ids.is_fresh():
            # The answer may have lain unread in a blocked event loop. Then its time is that much behind.
            yield from self._ask_nodes(node, self._share())
        self._cluster.discovered_at = time.monotonic()
        return True

    def _probe(self, node: Node) -> Steps[bool]:
        """Tries a discovered node briefly, with a request whose failure does not touch the call's outcome."""
        left = self._timer.left()
        deadline = Deadline(self._timer, min(self._timer.timeout / 6, left / 2, 2))
        with suppress(QuorateError):
            node.is_proven = yield from self._ask_nodes(node, deadline)
        if not node.is_proven:
            node.avoid()
            self._round.add(node)
            self._seconds_for_probes -= left - self._timer.left()
        return node.is_proven

    def _ask_nodes(self, node: Node, deadline: Deadline) -> Steps[bool]:
        """Returns False if there is no list, as behind a proxy that passes only some paths."""
        try:
            reply = yield from self._cluster.exchange(node, Message("GET", "/v1/nodes", {}), deadline)
            if reply.status in (408, 421, 502, 503, 504):
                raise refusal_of(node.address, reply)
        except UnknownOutcome as error:
            # The next call in the queue must know of the failure. This call's own request was not sent.
            node.avoid()
            raise coded(Unavailable(str(error)), "unreachable") from error
        return self._cluster.learn_nodes(node, reply)

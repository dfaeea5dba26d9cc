"""The usual response times of the site, the size of batches, and the budget for hedged reads.

Response times are not kept per node: a node that stays slow must not become its own standard.
"""

from typing import NamedTuple

_SLOW_MIN = 0.03
_SLOW_IF_UNKNOWN = 1
_PROBE_TIMEOUT_MIN = 0.6
_PROBE_TIMEOUT_IF_UNKNOWN = 2
_KINDS_MAX = 1024
_READS_PER_HEDGE = 20
_HEDGE_BURST = 20
_BATCH_BYTES_MIN = 64 << 10
# Below nginx's default body limit of 1 MiB, leaving space for the operation ids.
BATCH_BYTES_MAX = 1_000_000


class RequestKind(NamedTuple):
    """Requests that take about equally long. A bucket or `sites` may involve a distant site."""

    is_read: bool
    path: str
    sites: object = None


class Latencies:
    def __init__(self) -> None:
        self._means: dict[RequestKind, float] = {}

    def record(self, kind: RequestKind, seconds: float) -> None:
        if len(self._means) > _KINDS_MAX:
            self._means.clear()
        mean = self._means.setdefault(kind, seconds)
        # Cap the sample, so that one stall does not hide the next.
        self._means[kind] = mean + (min(seconds, self.slow_threshold(kind)) - mean) / 8

    def slow_threshold(self, kind: RequestKind) -> float:
        mean = self._means.get(kind)
        return _SLOW_IF_UNKNOWN if mean is None else max(4 * mean, _SLOW_MIN)

    def probe_timeout(self) -> float:
        """Allows four round trips, because a probe may need a new TLS connection."""
        means = self._means.copy().values()
        return max(4 * min(means), _PROBE_TIMEOUT_MIN) if means else _PROBE_TIMEOUT_IF_UNKNOWN


class BatchSize:
    """The size at which a batch is full. It starts small, and follows the speed of the link."""

    bytes = _BATCH_BYTES_MIN

    def adapt(self, sent: int, seconds: float, timeout: float) -> None:
        """Aims at half of an attempt's share of the timeout. A small batch says nothing about the link."""
        if sent > _BATCH_BYTES_MIN / 2:
            fitting = int(sent * timeout / 6 / max(seconds, 0.001))
            self.bytes = min(max(fitting, _BATCH_BYTES_MIN), BATCH_BYTES_MAX)


class HedgeBudget:
    """A token bucket that only reads refill, so that hedges cannot overload a slow cluster."""

    _tokens = _HEDGE_BURST * _READS_PER_HEDGE

    def deposit(self) -> None:
        self._tokens = min(self._tokens + 1, _HEDGE_BURST * _READS_PER_HEDGE)

    def withdraw(self) -> bool:
        if self._tokens < _READS_PER_HEDGE:
            return False
        self._tokens -= _READS_PER_HEDGE
        return True

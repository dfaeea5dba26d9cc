"""Generates operation ids: version 8 UUIDs that hold a timestamp, a writer id and a sequence number.

The timestamp is the cluster time reported by nodes, advanced by the monotonic clock. The wall clock may be
wrong, and is used only to detect a suspended host. A writer has at most one write in progress, so a key can
recognise every retry by remembering only each writer's last write.

Copies of a process from one memory snapshot must not share a writer. The only signs of being a copy are
that time has passed and that the connections are gone, so either discards the idle writers.
"""

import os
import time
from collections.abc import Callable
from typing import NamedTuple

# The estimate of cluster time may have drifted if no fast response has confirmed it for this long.
_FRESH_SECONDS = 60
# A slower response gives only a lower bound on the cluster time.
_FAST_RESPONSE_SECONDS = 0.25
_SEQUENCE_MAX = 0xFFFF
_IDLE_SECONDS_MAX = 5


class _ClockEstimate(NamedTuple):
    offset: float
    """The cluster time minus the monotonic clock, in seconds."""
    wall_offset: float
    """The wall clock minus the monotonic clock. It grows while the host is suspended."""
    fresh_until: float


class _IdleWriter(NamedTuple):
    suffix: int
    """The next id, without its timestamp."""
    monotonic: float
    wall: float
    is_connected: Callable[[], bool]

    def is_reusable(self) -> bool:
        ages = time.monotonic() - self.monotonic, time.time() - self.wall
        return all(0 <= age < _IDLE_SECONDS_MAX for age in ages) and self.is_connected()


class OpIdAllocator:
    """Thread-safe without a mutex, which a forked child could inherit in the locked state."""

    def __init__(self) -> None:
        self._estimate: _ClockEstimate | None = None
        self._idle: tuple[int, list[_IdleWriter]] = os.getpid(), []
        self.is_connected: Callable[[], bool] = lambda: False
        """Tells whether the connection of the latest response is still open."""

    def is_fresh(self) -> bool:
        """False if the client must fetch the cluster time before it allocates an id."""
        return self._fresh_estimate() is not None

    def observe_time(self, time_ms: str | None, sent: float) -> bool:
        """Records a response's cluster time; False if it has none. `sent` is the request's start time."""
        if not time_ms or not time_ms.isdecimal():
            return False
        now, estimate = time.monotonic(), self._fresh_estimate()
        # The node read its clock during the request, so clamp the current estimate to that interval.
        min_offset = int(time_ms) / 1000 - now
        offset = min(max(estimate.offset, min_offset), min_offset + now - sent) if estimate else min_offset
        fresh_until = (
            now + _FRESH_SECONDS
            if now - sent <= _FAST_RESPONSE_SECONDS
            else estimate.fresh_until
            if estimate
            else now
        )
        self._estimate = _ClockEstimate(offset, time.time() - now, fresh_until)
        return True

    def allocate(self, *, has_timestamp: bool) -> str:
        """Takes an idle writer, and returns the id of its next write."""
        try:
            while not (idle := self._idle_writers().pop()).is_reusable():
                pass
            suffix = idle.suffix
        except IndexError:
            writer = int.from_bytes(os.urandom(8)) << 16
            suffix = writer & ~(0xF << 76 | 0x3 << 62) | 0x8 << 76 | 0x2 << 62
        estimate = self._estimate
        now_ms = int((time.monotonic() + estimate.offset) * 1000) if has_timestamp and estimate else 0
        return f"{now_ms:012x}{suffix:020x}"

    def release(self, op_id: str) -> None:
        """Makes a writer reusable after a single attempt with a final response. Others are discarded."""
        suffix = int(op_id[12:], 16)
        if suffix & _SEQUENCE_MAX < _SEQUENCE_MAX:
            self._idle_writers().append(
                _IdleWriter(suffix + 1, time.monotonic(), time.time(), self.is_connected)
            )

    def _idle_writers(self) -> list[_IdleWriter]:
        # A forked child needs new writer ids, because its parent keeps using the inherited ones.
        if self._idle[0] != os.getpid():
            self._idle = os.getpid(), []
        return self._idle[1]

    def _fresh_estimate(self) -> _ClockEstimate | None:
        now, estimate = time.monotonic(), self._estimate
        if estimate and abs(time.time() - now - estimate.wall_offset) > _FAST_RESPONSE_SECONDS:
            # The host may be one of several clones of a snapshot, which must not share writer ids.
            self._idle_writers().clear()
            return None
        return estimate if estimate and now < estimate.fresh_until else None


def timestamp_of(op_id: str) -> int:
    """Returns the timestamp of an operation id, in Unix milliseconds; 0 if it has none."""
    return int(op_id[:12], 16)

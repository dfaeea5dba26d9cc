"""Makes operation ids: UUIDs of version 8 with a date, a writer, and the number of that writer's write.

The date is the cluster's time, as nodes have reported it, advanced by a stopwatch. The wall clock may be
wrong, and only tells when to ask again. A writer has one write in progress, so a key need only remember
each writer's last write to recognise every retry.
"""

import os
import time
from typing import NamedTuple

# An estimate that no prompt answer has confirmed for so many seconds may have drifted.
_FRESH_FOR = 60
# An answer that takes more seconds gives only a lower bound of the time.
_PROMPT = 0.25
_NUMBER_MAX = 0xFFFF


class _Estimate(NamedTuple):
    offset: float
    """The cluster's time minus the stopwatch."""
    wall_offset: float
    """The wall clock minus the stopwatch. It grows while the host is suspended."""
    fresh_until: float


class Ids:
    """Threads may share it. It has no mutex, because a fork could inherit one that is locked."""

    def __init__(self) -> None:
        self._estimate: _Estimate | None = None
        self._idle: tuple[int, list[int]] = os.getpid(), []

    def is_fresh(self) -> bool:
        """False if the client must ask a node for the time before it dates a write."""
        return self._fresh() is not None

    def heard(self, time_ms: str | None, sent: float) -> bool:
        """Records the time in the answer to a request that was sent then. False if the answer has none."""
        if not time_ms or not time_ms.isdecimal():
            return False
        now, known = time.monotonic(), self._fresh()
        # The node has read its clock at some moment of the request. So a slow answer sets nothing back.
        least = int(time_ms) / 1000 - now
        offset = min(max(known.offset, least), least + now - sent) if known else least
        fresh_until = now + _FRESH_FOR if now - sent <= _PROMPT else known.fresh_until if known else now
        self._estimate = _Estimate(offset, time.time() - now, fresh_until)
        return True

    def begin(self, *, is_dated: bool) -> str:
        """Takes an idle writer, and returns the id of its next write."""
        try:
            undated = self._writers().pop()
        except IndexError:
            writer = int.from_bytes(os.urandom(8)) << 16
            undated = writer & ~(0xF << 76 | 0x3 << 62) | 0x8 << 76 | 0x2 << 62
        known = self._estimate
        date_ms = int((time.monotonic() + known.offset) * 1000) if is_dated and known else 0
        return f"{date_ms:012x}{undated:020x}"

    def end(self, op_id: str) -> None:
        """Frees the writer of a write that had one attempt, and a final answer. Others are retired."""
        undated = int(op_id[12:], 16)
        if undated & _NUMBER_MAX < _NUMBER_MAX:
            self._writers().append(undated + 1)

    def _writers(self) -> list[int]:
        # The parent of a forked process goes on with the same writers.
        if self._idle[0] != os.getpid():
            self._idle = os.getpid(), []
        return self._idle[1]

    def _fresh(self) -> _Estimate | None:
        now, known = time.monotonic(), self._estimate
        if known and abs(time.time() - now - known.wall_offset) > _PROMPT:
            # The host may have been resumed from a snapshot, as others were.
            self._writers().clear()
            return None
        return known if known and now < known.fresh_until else None


def date_of(op_id: str) -> int:
    """Returns the date of an id from `Ids.begin`, in Unix milliseconds; 0 if it has none."""
    return int(op_id[:12], 16)

"""A lock with a lease, on a key of a strong bucket. It works with `quorate lock` and the Rust client's."""

import math
import os
import time
from collections.abc import Callable
from contextlib import suppress

from ._call import PAUSE, Cluster, Pause, Steps
from ._errors import Conflict, InvalidArgument, LockLost, QuorateError, Unavailable, UnknownOutcome
from ._keys import Data, delete, get, put, wait
from ._results import Written


class Lock:
    """A lock that is held, from `Client.lock`. A forked process neither holds nor releases it."""

    token: int
    """The fencing token: higher for each later holder. A paused process may act after its lease, so whatever
    the lock protects should refuse a token below the highest that it has seen."""

    def __init__(self, cluster: Cluster, bucket: str, key: Data, lease: float, holder: Data) -> None:
        if not 1 <= lease <= 86_400:
            raise InvalidArgument("a lease lasts from 1 second to 1 day")
        self._cluster, self._bucket, self._key = cluster, bucket, key
        self._lease, self._holder = lease, holder
        self._pid = os.getpid()
        self._version = 0
        self._sent = -math.inf

    @property
    def held(self) -> bool:
        """False once the lock could not be renewed in time, or its key was changed. Long work checks this."""
        return os.getpid() == self._pid and time.monotonic() < self._until()

    def _until(self) -> float:
        # A tenth of the lease is left for clocks that differ, and for the holder to stop.
        return self._sent + self._lease * 0.9

    def _renew_in(self) -> float:
        return max(self._sent + self._lease / 3 - time.monotonic(), 0)

    def _acquire(self, seconds: float) -> Steps[None]:
        deadline = time.monotonic() + seconds
        while True:
            try:
                yield from self._until_free(deadline)
                if (yield from self._take()):
                    return
            except (Unavailable, UnknownOutcome):
                if time.monotonic() >= deadline:
                    raise
                yield Pause(PAUSE)

    def _until_free(self, deadline: float) -> Steps[None]:
        got = yield from get(self._cluster, self._bucket, self._key)
        if got.version is None:
            raise InvalidArgument(f"a lock needs a bucket in strong mode, which {self._bucket!r} is not")
        while got.siblings:
            left = deadline - time.monotonic()
            if left <= 0:
                raise Conflict(f"the lock {got.key!r} is still held by {got.value!r}; try again later")
            got = (yield from wait(self._cluster, self._bucket, self._key, unless=got, seconds=left)) or got

    def _take(self) -> Steps[bool]:
        sent = time.monotonic()
        try:
            self._version = yield from self._put(0, sent + self._lease)
        except Conflict:
            return False
        if time.monotonic() > sent + self._lease / 2:
            # The answer has come so late that the lease may end before a renewal. Give the lock back.
            with suppress(Conflict):
                yield from delete(self._cluster, self._bucket, self._key, if_version=self._version)
            raise Unavailable("taking the lock took over half of its lease; choose a longer lease")
        self.token, self._sent = self._version, sent
        return True

    def _renew(self) -> Steps[None]:
        sent = time.monotonic()
        try:
            self._version = yield from self._put(self._version, self._until())
        except QuorateError:
            sent = -math.inf
        # A lock that has once looked lost stays so, even if the nodes have renewed it.
        self._sent = sent if self.held else -math.inf

    def _put(self, version: int, until: float) -> Steps[int]:
        def write(again: str | None, timeout: float) -> Steps[Written]:
            place = self._cluster, self._bucket, self._key
            return put(
                *place, self._holder, if_version=version, ttl=self._lease, again=again, timeout=timeout
            )

        written = yield from _insist(write, until)
        assert written.version is not None
        return written.version

    def _release(self) -> Steps[LockLost | None]:
        """Returns the error for the holder, if the lock was lost before."""
        if os.getpid() != self._pid:
            return None
        was_held, self._sent = self.held, -math.inf
        try:
            # Only this holder's version: after the lease, another one may have the lock.
            yield from delete(self._cluster, self._bucket, self._key, if_version=self._version)
        except Conflict:
            was_held = False
        except QuorateError:
            pass  # The lease ends by itself.
        if was_held:
            return None
        return LockLost(f"the lock {self._key!r} was lost before its block ended; check what the block did")


def _insist(write: Callable[[str | None, float], Steps[Written]], until: float) -> Steps[Written]:
    """Sends a write until its outcome is known, or the time is over."""
    again = None
    while True:
        try:
            return (yield from write(again, max(until - time.monotonic(), 0.001)))
        except (Unavailable, UnknownOutcome) as error:
            again = error.op_id if isinstance(error, UnknownOutcome) else None
            if (error.maybe_applied and not again) or time.monotonic() + PAUSE >= until:
                raise
        yield Pause(PAUSE)

"""A lock with a lease, on a key of a strong bucket. It works with `quorate lock` and the Rust client's."""

import math
import os
import time
from contextlib import suppress
from dataclasses import replace

from ._arguments import Data
from ._call import Request
from ._cluster import Cluster
from ._errors import Conflict, InvalidArgument, LockLost, QuorateError, Unavailable, UnknownOutcome
from ._keys import get, send, wait, write_request
from ._pool import Lane
from ._steps import Pause, Signal, Steps, Timer, backoff


class Lock:
    """A lock that is held, from `Client.lock`. A forked process neither holds nor releases it."""

    token: int
    """The fencing token: higher for each later holder. A paused process may act after its lease, so whatever
    the lock protects should refuse a token below the highest that it has seen."""

    def __init__(self, cluster: Cluster, bucket: str, key: Data, lease: float, holder: Data) -> None:
        self._cluster = cluster
        self._bucket = bucket
        self._key = key
        self._lease = lease
        self._holder = holder
        self._pid = os.getpid()
        self._version = 0
        self._sent = -math.inf
        self._unsettled: Request | None = None
        """The put whose outcome is not known. It may have given this holder a newer version."""
        self._ending = Signal()
        self._was_lost = False
        self._failure: QuorateError | None = None
        """Why a renewal or the release has failed."""

    @property
    def held(self) -> bool:
        """False once the lock could not be renewed in time, or its key was changed. Long work checks this."""
        return self._is_own() and time.monotonic() < self._until()

    def _is_own(self) -> bool:
        return os.getpid() == self._pid

    def _until(self) -> float:
        # A tenth of the lease is left for clocks that differ, and for the holder to stop.
        return self._sent + self._lease * 0.9

    def _acquire(self, seconds: float) -> Steps[None]:
        deadline = time.monotonic() + seconds
        pauses = backoff()
        while True:
            try:
                yield from self._until_free(deadline)
                if (yield from self._take()):
                    return
            except (Unavailable, UnknownOutcome):
                if time.monotonic() >= deadline:
                    raise
                yield from self._give_back()
                yield Pause(next(pauses))

    def _until_free(self, deadline: float) -> Steps[None]:
        got = yield from get(self._cluster, self._bucket, self._key)
        if got.version is None:
            raise InvalidArgument(f"a lock needs a bucket in strong mode, which {self._bucket!r} is not")
        while got.siblings:
            left = deadline - time.monotonic()
            if left <= 0:
                raise Conflict(f"the lock {got.key!r} is still held by {got.value!r}; try again later")
            changed = yield from wait(self._cluster, self._bucket, self._key, unless=got, seconds=left)
            got = got if changed is None else changed

    def _take(self) -> Steps[bool]:
        timer = Timer(self._lease, is_strict=False)
        timer.was_admitted = True
        try:
            sent = yield from self._put(0, "plain", timer)
        except Conflict:
            return False
        if time.monotonic() > sent + self._lease / 2:
            # The answer has come so late that the lease may end before a renewal.
            raise Unavailable("acquiring the lock took over half of its lease; choose a longer lease")
        self.token = self._version
        self._sent = sent
        return True

    def _keep(self) -> Steps[None]:
        """Renews the lock until its block ends, or it is lost."""
        while True:
            yield Pause(max(self._sent + self._lease / 3 - time.monotonic(), 0), self._ending)
            if self._ending.is_set or not self.held:
                return
            try:
                timer = Timer(self._until() - time.monotonic(), is_strict=True)
                sent = yield from self._put(self._version, "lock", timer)
            except QuorateError as error:
                self._failure = error
                sent = -math.inf
            # A lock that has once looked lost stays so, even if the nodes have renewed it.
            self._sent = sent if self.held else -math.inf

    def _put(self, version: int, lane: Lane, timer: Timer) -> Steps[float]:
        """Sends a put until its outcome is known, or the time is over. Returns when its lease began."""
        request = write_request(
            "PUT", self._bucket, self._key, self._holder, if_version=version, ttl=self._lease
        )
        request.lane = lane
        self._unsettled = request
        pauses = backoff()
        while True:
            try:
                yield from self._settle(request, timer)
                return request.dated_at
            except QuorateError as error:
                can_repeat = (
                    error.op_id if isinstance(error, UnknownOutcome) else isinstance(error, Unavailable)
                )
                pause = next(pauses)
                if not can_repeat or timer.left() <= pause or self._ending.is_set:
                    self._unsettled = request if error.maybe_applied else None
                    raise
            yield from timer.wait(Pause(pause, self._ending))

    def _settle(self, put: Request, timer: Timer) -> Steps[None]:
        written = yield from send(self._cluster, put, timer)
        assert written.version is not None
        self._version = written.version
        self._unsettled = None

    def _end(self) -> None:
        """Ends the renewals. It may be repeated after an interrupt, as `_release` may."""
        if not self._ending.is_set:
            self._was_lost = not self.held
        self._ending.set()

    def _release(self) -> Steps[None]:
        self._sent = -math.inf
        if failure := (yield from self._give_back()):
            self._failure = self._failure or failure
            self._was_lost = True

    def _give_back(self) -> Steps[QuorateError | None]:
        """Deletes what this holder has written, if anything. Returns the error of that delete."""
        timer = Timer(min(self._lease, self._cluster.timer().timeout), is_strict=False)
        if self._unsettled and self._unsettled.op_id:
            # The put may still be on its way. Its repetition is applied once, and tells the version.
            with suppress(QuorateError):
                yield from self._settle(replace(self._unsettled, lane="lock", is_unknown=True), timer)
        self._unsettled = None
        failure = None
        if self._version:
            # Only this holder's version: after the lease, another one may have the lock.
            request = write_request("DELETE", self._bucket, self._key, if_version=self._version)
            request.lane = "lock"
            try:
                yield from send(self._cluster, request, timer)
            except QuorateError as error:
                failure = error
            self._version = 0
        return failure

    def _raise_if_lost(self) -> None:
        if self._was_lost:
            why = self._failure or "its lease had expired"
            raise LockLost(
                f"the lock {self._key!r} may have been lost, because it was not renewed or released ({why}); "
                "check the work done under the lock"
            ) from self._failure

"""A leased lock on a key of a strong bucket, compatible with `quorate lock` and the Rust client.

In a sorted bucket, the lock is the key's item with the empty sort key.
"""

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
from ._pool import TrafficClass
from ._steps import Pause, Signal, Steps, Timer, backoff


class Lock:
    """A lock that is held, from `Client.lock`. A forked process neither holds nor releases it."""

    token: int
    """The fencing token: higher for each later holder. A paused process may act after its lease, so whatever
    the lock protects should reject a token below the highest that it has seen."""

    def __init__(self, cluster: Cluster, bucket: str, key: Data, lease: float, holder: Data) -> None:
        self._cluster = cluster
        self._bucket = bucket
        self._key = key
        self._lease = lease
        self._holder = holder
        self._pid = os.getpid()
        self._version = 0
        self._lease_start = -math.inf
        self._pending_put: Request | None = None
        """The put whose outcome is not known. It may have given this holder a newer version."""
        self._stopping = Signal()
        self._was_lost = False
        self._failure: QuorateError | None = None
        """Why a renewal or the release has failed."""

    @property
    def held(self) -> bool:
        """False once a renewal is overdue or the key was changed. Check it regularly during long work."""
        return self._is_same_process() and time.monotonic() < self._valid_until()

    def _is_same_process(self) -> bool:
        return os.getpid() == self._pid

    def _valid_until(self) -> float:
        # Reserve a tenth of the lease for clock skew, and for the holder to stop.
        return self._lease_start + self._lease * 0.9

    def _acquire(self, seconds: float) -> Steps[None]:
        deadline = time.monotonic() + seconds
        pauses = backoff()
        while True:
            try:
                yield from self._wait_until_free(deadline)
                if (yield from self._try_acquire()):
                    return
            except (Unavailable, UnknownOutcome):
                if time.monotonic() >= deadline:
                    raise
                yield from self._delete_key()
                yield Pause(next(pauses))

    def _wait_until_free(self, deadline: float) -> Steps[None]:
        got = yield from get(self._cluster, self._bucket, self._key, sort="")
        if got.version is None:
            raise InvalidArgument(f"a lock needs a bucket in strong mode, which {self._bucket!r} is not")
        while got.siblings:
            remaining = deadline - time.monotonic()
            if remaining <= 0:
                raise Conflict(f"the lock {got.key!r} is still held by {got.value!r}; try again later")
            changed = yield from wait(
                self._cluster, self._bucket, self._key, sort="", unless=got, seconds=remaining
            )
            got = got if changed is None else changed

    def _try_acquire(self) -> Steps[bool]:
        timer = Timer(self._lease, is_strict=False)
        timer.was_admitted = True
        try:
            sent = yield from self._put(0, "plain", timer)
        except Conflict:
            return False
        if time.monotonic() > sent + self._lease / 2:
            # The response arrived so late that the lease may expire before the first renewal.
            raise Unavailable("acquiring the lock took over half of its lease; choose a longer lease")
        self.token = self._version
        self._lease_start = sent
        return True

    def _renew_loop(self) -> Steps[None]:
        """Renews the lock until its block ends, or it is lost."""
        while True:
            yield Pause(max(self._lease_start + self._lease / 3 - time.monotonic(), 0), self._stopping)
            if self._stopping.is_set or not self.held:
                return
            try:
                timer = Timer(self._valid_until() - time.monotonic(), is_strict=True)
                sent = yield from self._put(self._version, "lock", timer)
            except QuorateError as error:
                self._failure = error
                sent = -math.inf
            # Once reported as lost, a lock stays lost even if the renewal succeeded.
            self._lease_start = sent if self.held else -math.inf

    def _put(self, version: int, traffic: TrafficClass, timer: Timer) -> Steps[float]:
        """Retries a put until its outcome is known or it times out. Returns the lease's start time."""
        request = write_request(
            "PUT", self._bucket, self._key, self._holder, sort="", if_version=version, ttl=self._lease
        )
        request.traffic = traffic
        self._pending_put = request
        pauses = backoff()
        while True:
            try:
                yield from self._send_put(request, timer)
                return request.id_assigned_at
            except QuorateError as error:
                can_repeat = not error._is_final if error.maybe_applied else isinstance(error, Unavailable)
                pause = next(pauses)
                if not can_repeat or timer.remaining() <= pause or self._stopping.is_set:
                    self._pending_put = request if error.maybe_applied else None
                    raise
            yield from timer.wait(Pause(pause, self._stopping))

    def _send_put(self, put: Request, timer: Timer) -> Steps[None]:
        written = yield from send(self._cluster, put, timer)
        assert written.version is not None
        self._version = written.version
        self._pending_put = None

    def _stop_renewing(self) -> None:
        """Stops the renewals. Like `_release`, it is safe to repeat after an interrupt."""
        if not self._stopping.is_set:
            self._was_lost = not self.held
        self._stopping.set()

    def _release(self) -> Steps[None]:
        self._lease_start = -math.inf
        if failure := (yield from self._delete_key()):
            self._failure = self._failure or failure
            self._was_lost = True

    def _delete_key(self) -> Steps[QuorateError | None]:
        """Deletes this holder's version of the key, if any. Returns the error if the delete fails."""
        timer = Timer(min(self._lease, self._cluster.timer().timeout), is_strict=False)
        if self._pending_put and self._pending_put.op_id:
            # The put may still be in flight. Retrying it is idempotent, and reveals the version.
            with suppress(QuorateError):
                yield from self._send_put(
                    replace(self._pending_put, traffic="lock", maybe_applied=True), timer
                )
        self._pending_put = None
        failure = None
        if self._version:
            # Delete only this holder's version: after the lease, another client may hold the lock.
            request = write_request("DELETE", self._bucket, self._key, sort="", if_version=self._version)
            request.traffic = "lock"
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

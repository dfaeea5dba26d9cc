"""Backpressure: the admission queues for calls, and the pool of idle connections.

Nothing here uses a mutex: a forked child could inherit it locked, and a signal handler could deadlock on it.
Each change is one atomic operation on a built-in container. Cleanup is idempotent, so that it can be repeated
after a `KeyboardInterrupt`.
"""

import os
import ssl
import sys
import time
from asyncio import AbstractEventLoop
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Generic, Literal, TypeVar

from ._errors import QuorateError, Unavailable, UnknownOutcome, Untrusted, not_applied, with_code
from ._http import LARGE_MESSAGE_BYTES, Address, Connection, Deadline, Reply, Uploads
from ._steps import Pause, Signal, Steps, Timer

T = TypeVar("T")

# Each traffic class has its own queue, so that none starves another.
TrafficClass = Literal["plain", "wait", "lock", "discovery"]

# Connections idle for this many seconds are not reused: a proxy or firewall may be about to drop them.
_IDLE_MAX = 30
# A smaller request fits into one packet.
_UPLOAD_BYTES_MIN = 1400


class ProcessLocal(Generic[T]):
    """Keeps a value for each process, or for each event loop in it."""

    def __init__(self, create: Callable[[], T]) -> None:
        self._create = create
        self._values: dict[tuple[int, AbstractEventLoop | None], T] = {}

    def current(self, loop: AbstractEventLoop | None = None) -> T:
        # Check the pid, because servers that fork in C, such as uWSGI, may skip `os.register_at_fork`.
        owner = (os.getpid(), loop)
        if owner not in self._values:
            self._drop_unusable()
            self._values.setdefault(owner, self._create())
        return self._values[owner]

    def _drop_unusable(self) -> None:
        for pid, loop in self._values.copy():
            if pid != os.getpid() or (loop and loop.is_closed()):
                self._values.pop((pid, loop), None)


class _Waiter(Signal):
    has_left = False


class AdmissionQueue:
    """Limits the number of concurrent requests. The others wait in FIFO order.

    A follow-up request, such as the write of an update, has priority over calls that have not started.
    """

    def __init__(self, running_max: int) -> None:
        self._running_max = running_max
        self._running: set[_Waiter] = set()
        self._follow_ups: deque[_Waiter] = deque()
        self._new_calls: deque[_Waiter] = deque()
        self._completed = 0
        self._peak_latency = 0.0

    def run(self, timer: Timer, request: Steps[T]) -> Steps[T]:
        """Runs the request once admitted. Raises `Unavailable` without sending it if that is too late."""
        waiter = _Waiter()
        try:
            try:
                (self._follow_ups if timer.was_admitted else self._new_calls).append(waiter)
                self._admit()
                if not waiter.is_set:
                    yield from self._await_turn(waiter, timer)
                timer.was_admitted = True
                remaining = timer.remaining()
                result = yield from request
                self._completed += 1
                self._peak_latency = max(remaining - timer.remaining(), self._peak_latency * 0.99)
                return result
            except QuorateError as error:
                # Availability errors do not count as progress, so queued calls time out during an outage.
                self._completed += not isinstance(error, Unavailable | UnknownOutcome)
                raise
            finally:
                self._leave(waiter)
        except BaseException:
            self._leave(waiter)
            raise

    def _await_turn(self, waiter: _Waiter, timer: Timer) -> Steps[None]:
        at_arrival = timer.remaining()
        while not waiter.is_set and (remaining := timer.remaining()) > 0:
            completed = self._completed
            yield from timer.wait(Pause(min(remaining, timer.timeout / 4), waiter))
            if self._completed != completed and not timer.is_strict:
                timer.reset(at_arrival)
        # Fail if too little time remains: a write that times out in flight has an unknown outcome.
        needed = min(max(timer.timeout / 5, 3 * self._peak_latency), at_arrival / 2)
        if not waiter.is_set or timer.remaining() < needed:
            error = not_applied(
                Unavailable,
                "the call timed out in the client's queue",
                "Check that the nodes are up, make fewer calls at once, or raise `timeout` or "
                "`max_connections`",
            )
            raise with_code(error, "overloaded")

    def _leave(self, waiter: _Waiter) -> None:
        waiter.has_left = True
        self._running.discard(waiter)
        self._admit()

    def _admit(self) -> None:
        # A waiter stays at the head until it is admitted, so racing threads admit the same one.
        while queue := self._follow_ups or self._new_calls:
            try:
                waiter = queue[0]
                if not waiter.has_left:
                    if len(self._running) >= self._running_max and waiter not in self._running:
                        return
                    self._running.add(waiter)
                    waiter.set()
                if waiter.has_left:
                    self._running.discard(waiter)
                queue.remove(waiter)
            except (IndexError, ValueError):
                continue  # Another thread has removed it.


def queues(max_connections: int) -> dict[TrafficClass, AdmissionQueue]:
    return {
        "plain": AdmissionQueue(max_connections),
        "wait": AdmissionQueue(_open_files_max() // 2),
        "lock": AdmissionQueue(max_connections),
        "discovery": AdmissionQueue(1),
    }


def _open_files_max() -> int:
    if sys.platform == "win32":
        return 512  # The limit of `select` on Windows.
    limit = os.sysconf("SC_OPEN_MAX")
    return limit if limit > 0 else sys.maxsize


class ConnectionPool:
    """The connections of one process. A connection is reused only after a complete response."""

    def __init__(self, tls: ssl.SSLContext | None, idle_max: int) -> None:
        self._idle: dict[Address, deque[Connection]] = {}
        self._tls = tls
        self._idle_max = idle_max
        self._sweep_at = 0.0
        self._close_count = 0
        self._uploads = Uploads()

    def exchange(self, address: Address, request: bytes, deadline: Deadline, wait: float) -> Steps[Reply]:
        """Sends one request. The response may take `wait` seconds beyond the deadline.

        Raises `UnknownOutcome` if the request may have arrived, and another `QuorateError` if it has not.
        """
        close_count = self._close_count
        connection = None
        upload = deadline
        try:
            upload.uploads = self._uploads
            if len(request) > _UPLOAD_BYTES_MIN:
                self._uploads.began_at[upload] = time.monotonic()
            connection = self._take_idle(address) or Connection()
            if not connection.is_reusable:
                yield from self._open(connection, address, deadline)
            if wait:
                deadline = deadline.extended_by(wait)
            reply = yield from connection.exchange(request, deadline)
            if reply.status >= 400 and len(request) > LARGE_MESSAGE_BYTES:
                # A peer that rejects a body without reading it closes the connection a moment later.
                connection.is_reusable = False
            idle = self._idle[address]
            if connection.is_reusable and len(idle) < self._idle_max and close_count == self._close_count:
                connection.idle_since = time.monotonic()
                # Once another thread can take the connection, an interrupt here must not close it.
                reusable, connection = connection, None
                idle.append(reusable)
            return reply
        except OSError as error:
            raise with_code(UnknownOutcome(str(error)), "no_answer") from error
        finally:
            self._uploads.began_at.pop(upload, None)
            if connection:
                connection.close()

    def close(self) -> None:
        """Closes the idle connections now, and the others when their requests end."""
        self._close_count += 1
        self._close_idle(time.monotonic())

    __del__ = close

    def _open(self, connection: Connection, address: Address, deadline: Deadline) -> Steps[None]:
        self._idle.setdefault(address, deque())
        try:
            yield from connection.open(address, self._tls, deadline)
        except ssl.SSLCertVerificationError as error:
            raise not_applied(
                Untrusted,
                f"the certificate of {address} is not trusted ({error})",
                "Give the cluster's CA as `ca`, and use a host name or address that is in the certificate",
            ) from error
        except OSError as error:
            raise with_code(Unavailable(str(error) or "timed out"), "unreachable") from error

    def _take_idle(self, address: Address) -> Connection | None:
        now = time.monotonic()
        if now > self._sweep_at:
            self._sweep_at = now + 1
            self._close_idle(now - _IDLE_MAX)
        try:
            while not (connection := self._idle[address].pop()).is_alive():
                connection.close()
        except LookupError:
            return None
        return connection

    def _close_idle(self, since: float) -> None:
        for idle in self._idle.copy().values():
            with suppress(IndexError):
                while idle[0].idle_since <= since:
                    idle.popleft().close()

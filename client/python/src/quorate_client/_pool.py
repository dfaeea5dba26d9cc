"""Backpressure: the queues in which calls wait for their turn, and the idle connections.

Nothing here has a mutex: a fork could inherit one that is locked, and a signal handler could wait for its own
thread. Each change is one atomic operation of a built-in collection. Cleaning up is idempotent, so that it
can be repeated if `KeyboardInterrupt` strikes in the middle of it.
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

from ._errors import QuorateError, Unavailable, UnknownOutcome, Untrusted, coded, not_applied
from ._http import Address, Connection, Deadline, Reply
from ._steps import Pause, Signal, Steps, Timer

T = TypeVar("T")

# Each kind of request has a queue of its own, so that none starves another.
Lane = Literal["plain", "wait", "lock", "discovery"]

# A connection is not used after so many idle seconds: a proxy or firewall may be about to drop it.
_IDLE_MAX = 30


class Local(Generic[T]):
    """Keeps a value for each process, or for each event loop in it."""

    def __init__(self, create: Callable[[], T]) -> None:
        self._create = create
        self._values: dict[tuple[int, AbstractEventLoop | None], T] = {}

    def own(self, loop: AbstractEventLoop | None = None) -> T:
        # Not `os.register_at_fork`: a server that forks in C, such as uWSGI, need not call its hooks.
        owner = (os.getpid(), loop)
        if owner not in self._values:
            self._drop_unusable()
            self._values.setdefault(owner, self._create())
        return self._values[owner]

    def _drop_unusable(self) -> None:
        for pid, loop in self._values.copy():
            if pid != os.getpid() or (loop and loop.is_closed()):
                self._values.pop((pid, loop), None)


class _Ticket(Signal):
    has_left = False


class Queue:
    """Lets a number of requests run at once. The others wait in the order of their arrival.

    A later request of a call, such as the write of an update, goes before calls that have not begun.
    """

    def __init__(self, running_max: int) -> None:
        self._running_max = running_max
        self._running: set[_Ticket] = set()
        self._begun: deque[_Ticket] = deque()
        self._new: deque[_Ticket] = deque()
        self._answered = 0
        self._slowest = 0.0

    def run(self, timer: Timer, request: Steps[T]) -> Steps[T]:
        """Raises `Unavailable`, and does not begin the request, if its turn comes too late."""
        ticket = _Ticket()
        try:
            try:
                (self._begun if timer.was_admitted else self._new).append(ticket)
                self._admit()
                if not ticket.is_set:
                    yield from self._await_turn(ticket, timer)
                timer.was_admitted = True
                left = timer.left()
                result = yield from request
                self._answered += 1
                self._slowest = max(left - timer.left(), self._slowest * 0.99)
                return result
            except QuorateError as error:
                # A queue does not count as moving while the cluster only fails.
                self._answered += not isinstance(error, Unavailable | UnknownOutcome)
                raise
            finally:
                self._leave(ticket)
        except BaseException:
            self._leave(ticket)
            raise

    def _await_turn(self, ticket: _Ticket, timer: Timer) -> Steps[None]:
        at_arrival = timer.left()
        while not ticket.is_set and (left := timer.left()) > 0:
            answered = self._answered
            yield from timer.wait(Pause(min(left, timer.timeout / 4), ticket))
            if self._answered != answered and not timer.is_strict:
                timer.reset(at_arrival)
        # A write without the time for its answer would end as unknown.
        needed = min(max(timer.timeout / 5, 3 * self._slowest), at_arrival / 2)
        if not ticket.is_set or timer.left() < needed:
            error = not_applied(
                Unavailable,
                "the call timed out in the client's queue",
                "Check that the nodes are up, make fewer calls at once, or raise `timeout` or "
                "`max_connections`",
            )
            raise coded(error, "overloaded")

    def _leave(self, ticket: _Ticket) -> None:
        ticket.has_left = True
        self._running.discard(ticket)
        self._admit()

    def _admit(self) -> None:
        # A ticket stays first in line until it is admitted. So racing threads admit the same one.
        while line := self._begun or self._new:
            try:
                ticket = line[0]
                if not ticket.has_left:
                    if len(self._running) >= self._running_max and ticket not in self._running:
                        return
                    self._running.add(ticket)
                    ticket.set()
                if ticket.has_left:
                    self._running.discard(ticket)
                line.remove(ticket)
            except (IndexError, ValueError):
                continue  # Another thread has removed it.


def queues(max_connections: int) -> dict[Lane, Queue]:
    return {
        "plain": Queue(max_connections),
        "wait": Queue(_open_files_max() // 2),
        "lock": Queue(max_connections),
        "discovery": Queue(1),
    }


def _open_files_max() -> int:
    if sys.platform == "win32":
        return 512  # What `select` can watch there.
    limit = os.sysconf("SC_OPEN_MAX")
    return limit if limit > 0 else sys.maxsize


class Pool:
    """The connections of one process. One returns here only after the whole answer to its request."""

    def __init__(self, tls: ssl.SSLContext | None, idle_max: int) -> None:
        self._idle: dict[Address, deque[Connection]] = {}
        self._tls = tls
        self._idle_max = idle_max
        self._sweep_at = 0.0
        self._closes = 0

    def exchange(self, address: Address, request: bytes, deadline: Deadline, wait: float) -> Steps[Reply]:
        """The answer may take `wait` seconds beyond the deadline.

        Raises `UnknownOutcome` if the request may have arrived, and another `QuorateError` if it has not.
        """
        closes = self._closes
        connection = None
        try:
            connection = self._take(address) or Connection()
            if not connection.is_reusable:
                yield from self._open(connection, address, deadline)
            if wait:
                deadline = Deadline(deadline.timer, deadline.left() + wait)
            reply = yield from connection.exchange(request, deadline)
            idle = self._idle[address]
            if connection.is_reusable and len(idle) < self._idle_max and closes == self._closes:
                connection.idle_since = time.monotonic()
                # Once another thread can take the connection, an interrupt here must not close it.
                kept, connection = connection, None
                idle.append(kept)
            return reply
        except OSError as error:
            raise coded(UnknownOutcome(str(error)), "no_answer") from error
        finally:
            if connection:
                connection.close()

    def close(self) -> None:
        """Closes the idle connections now, and the others when their requests end."""
        self._closes += 1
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
            raise coded(Unavailable(str(error) or "timed out"), "unreachable") from error

    def _take(self, address: Address) -> Connection | None:
        now = time.monotonic()
        if now > self._sweep_at:
            self._sweep_at = now + 1
            self._close_idle(now - _IDLE_MAX)
        try:
            while not (connection := self._idle[address].pop()).is_quiet():
                connection.close()
        except LookupError:
            return None
        return connection

    def _close_idle(self, since: float) -> None:
        for idle in self._idle.copy().values():
            with suppress(IndexError):
                while idle[0].idle_since <= since:
                    idle.popleft().close()

"""The I/O steps that operations yield, and the timer that limits them.

An operation is a generator that never blocks: it yields a step, and a driver performs the wait. Threads,
greenlets and event loops thus run the same code. Wakeups may be spurious, so operations always recheck.
"""

import os
import random
import time
from collections.abc import Callable, Generator, Iterator
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

T = TypeVar("T")


class Signal:
    """An event with one waiter. It has no mutex, and belongs to no thread or event loop."""

    is_set = False
    wake: Callable[[], None] | None = None

    def set(self) -> None:
        self.is_set = True
        if wake := self.wake:
            wake()


@dataclass(slots=True)
class Pause:
    seconds: float
    until: Signal | None = None


@dataclass(slots=True)
class Poll:
    """Waits until a socket is ready."""

    seconds: float
    descriptor: int
    for_writing: bool
    other: "Poll | None" = None
    """A second socket, which also ends the wait."""

    def sockets(self) -> tuple["Poll", ...]:
        return (self, self.other) if self.other else (self,)


@dataclass(slots=True)
class Resolve:
    """Looks up a host name. The result is that of `_dns.look_up`."""

    seconds: float
    host: str
    port: int


@dataclass(slots=True)
class Emit(Generic[T]):
    """Hands an element to the caller of an iterator."""

    element: T


Step = Pause | Poll | Resolve
Steps = Generator[Step, Any, T]
Stream = Generator[Step | Emit[T], Any, None]


class Timer:
    """The timeout of one call, in seconds.

    If a wait overruns, the excess is not counted, and callers wait at most a quarter of the timeout at a
    time. A blocked event loop therefore does not make a call to a healthy node time out.
    """

    may_block = True
    """False on the side of a `race`, where a blocking DNS lookup would delay the main operation."""

    def __init__(self, timeout: float, *, is_strict: bool) -> None:
        self.timeout = timeout
        self.is_strict = is_strict
        """True if queueing time counts even while the queue is advancing."""
        self.was_admitted = False
        self._deadline = time.monotonic() + timeout

    def remaining(self) -> float:
        return self._deadline - time.monotonic()

    def reset(self, remaining: float) -> None:
        self._deadline = time.monotonic() + remaining

    def wait(self, step: Step) -> Steps[Any]:
        pid = os.getpid()
        due = time.monotonic() + step.seconds
        result = yield step
        if os.getpid() != pid:
            # Greenlets survive a fork. The child must not read the response to its parent's request.
            raise RuntimeError("this call began before a fork, and continues only in the parent process")
        late = time.monotonic() - due
        if late > 0:
            self._deadline += late
        return result


def race(main: Steps[T], side: Steps[T]) -> Steps[T]:
    """Runs `side` while `main` waits for a socket, and returns the first result.

    A `TimeoutError` from `side` is raised inside `main`, which knows whether its request may have been sent.
    """
    try:
        step = next(main)
        beside: Step | None = next(side)
        due = time.monotonic() + (beside.seconds if beside else 0)
        while True:
            if beside and isinstance(step, Poll):
                step.seconds = max(min(step.seconds, due - time.monotonic()), 0)
                step.other = beside if isinstance(beside, Poll) else None
            # Resume `main` first, so that a response that has already arrived is never overdue.
            step = main.send((yield step))
            if beside and isinstance(step, Poll) and (isinstance(beside, Poll) or time.monotonic() >= due):
                try:
                    beside = next(side)
                    due = time.monotonic() + beside.seconds
                except TimeoutError as error:
                    beside = None
                    step = main.throw(error)
    except StopIteration as end:
        value: T = end.value
        return value
    finally:
        main.close()
        side.close()


def backoff() -> Iterator[float]:
    """Yields delays in seconds: exponential backoff with full jitter."""
    limit = 0.02
    while True:
        # Use system randomness, because worker processes may share the seed of the global generator.
        yield random.SystemRandom().uniform(0, limit)
        limit = min(limit * 2, 1)

"""What an operation waits for, and the timer that bounds its waits.

An operation is a generator that never blocks: it yields a step, and a driver waits for that. So threads,
greenlets and event loops run the same code. A wait may end early, so the operation always looks again.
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
    """The time of one call, in seconds.

    No wait counts for longer than it was meant to last, and callers wait for a quarter of their time at once.
    So a blocked event loop does not use up the time of a call whose node is healthy.
    """

    def __init__(self, timeout: float, *, is_strict: bool) -> None:
        self.timeout = timeout
        self.is_strict = is_strict
        """True if the time in a queue counts even while that moves."""
        self.was_admitted = False
        self._deadline = time.monotonic() + timeout

    def left(self) -> float:
        return self._deadline - time.monotonic()

    def reset(self, left: float) -> None:
        self._deadline = time.monotonic() + left

    def half(self) -> "Timer":
        """Returns a timer for the next request of this call, with half of the time that is left."""
        half = Timer(self.left() / 2, is_strict=self.is_strict)
        half.was_admitted = self.was_admitted
        return half

    def wait(self, step: Step) -> Steps[Any]:
        pid = os.getpid()
        due = time.monotonic() + step.seconds
        result = yield step
        if os.getpid() != pid:
            # Greenlets survive a fork. This copy must not read the answer to its parent's request.
            raise RuntimeError("this call began before a fork, and continues only in the parent process")
        late = time.monotonic() - due
        if late > 0:
            self._deadline += late
        return result


def backoff() -> Iterator[float]:
    """Yields pauses with full jitter: each is random, below a limit that doubles."""
    limit = 0.02
    while True:
        # Workers may all have seeded the module's own generator alike.
        yield random.SystemRandom().uniform(0, limit)
        limit = min(limit * 2, 1)

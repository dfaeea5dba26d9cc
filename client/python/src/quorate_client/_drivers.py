"""Runs operations, by blocking or in an event loop. Only this module waits.

Functions of the standard library are looked up at each use, because gevent may patch them after the import.
"""

import asyncio
import os
import select
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import closing, suppress
from typing import TypeVar

from ._dns import look_up
from ._steps import Emit, Pause, Poll, Signal, Step, Steps, Stream

T = TypeVar("T")

# The polling interval in seconds for event loops that cannot watch sockets, such as Windows's default.
_POLL_INTERVAL = 0.005


def run(steps: Steps[T]) -> T:
    result = None
    try:
        while True:
            result = _block(steps.send(result))
    except StopIteration as end:
        value: T = end.value
        return value
    finally:
        # After an interrupt, closing the generator releases its socket and its queue permit.
        steps.close()


async def run_async(steps: Steps[T]) -> T:
    result = None
    try:
        while True:
            result = await _suspend(steps.send(result))
    except StopIteration as end:
        value: T = end.value
        return value
    finally:
        steps.close()


def iterate(steps: Stream[T]) -> Iterator[T]:
    result = None
    with closing(steps), suppress(StopIteration):
        while True:
            step = steps.send(result)
            result = (yield step.element) if isinstance(step, Emit) else _block(step)


async def iterate_async(steps: Stream[T]) -> AsyncIterator[T]:
    result = None
    with closing(steps), suppress(StopIteration):
        while True:
            step = steps.send(result)
            result = (yield step.element) if isinstance(step, Emit) else await _suspend(step)


def _block(step: Step) -> object:
    if isinstance(step, Poll):
        _poll(step)
    elif isinstance(step, Pause):
        _pause(step.seconds, step.until or Signal())
    else:
        return look_up(step.host, step.port)
    return None


def _poll(step: Poll) -> None:
    if hasattr(select, "poll"):
        poller = select.poll()
        for it in step.sockets():
            poller.register(it.descriptor, select.POLLOUT if it.for_writing else select.POLLIN)
        poller.poll(min(step.seconds, 3600) * 1000)
    else:
        readers = [it.descriptor for it in step.sockets() if not it.for_writing]
        writers = [it.descriptor for it in step.sockets() if it.for_writing]
        select.select(readers, writers, writers, step.seconds)


def _pause(seconds: float, signal: Signal) -> None:
    def wake() -> None:
        with suppress(RuntimeError):  # A signal may be set twice.
            asleep.release()

    asleep = threading.Lock()
    asleep.acquire()
    signal.wake = wake
    if not signal.is_set:
        asleep.acquire(timeout=seconds)


async def _suspend(step: Step) -> object:
    loop = asyncio.get_running_loop()
    if isinstance(step, Poll):
        await _poll_async(loop, step)
    elif isinstance(step, Pause):
        await _pause_async(loop, step.seconds, step.until or Signal())
    else:
        try:
            async with asyncio.timeout(step.seconds):
                return await loop.run_in_executor(None, look_up, step.host, step.port)
        except OSError as error:
            return error
    return None


async def _poll_async(loop: asyncio.AbstractEventLoop, step: Poll) -> None:
    ready = Signal()
    pid = os.getpid()
    try:
        try:
            for it in step.sockets():
                watch = loop.add_writer if it.for_writing else loop.add_reader
                watch(it.descriptor, ready.set)
            await _pause_async(loop, step.seconds, ready)
        finally:
            # A forked child shares the kernel's watch list, and must not unregister its parent's socket.
            if os.getpid() == pid:
                for it in step.sockets():
                    unwatch = loop.remove_writer if it.for_writing else loop.remove_reader
                    unwatch(it.descriptor)
    except NotImplementedError:
        await asyncio.sleep(_POLL_INTERVAL)


async def _pause_async(loop: asyncio.AbstractEventLoop, seconds: float, signal: Signal) -> None:
    def wake() -> None:
        if not woken.done() and not loop.is_closed():
            woken.set_result(None)

    if signal.is_set:
        return
    woken = loop.create_future()
    signal.wake = wake
    alarm = loop.call_later(seconds, wake)
    try:
        await woken
    finally:
        alarm.cancel()

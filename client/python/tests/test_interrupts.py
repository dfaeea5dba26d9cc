"""Ctrl-C at any line, or cancellation at any wait, must not leak a response, socket, permit or lock."""

import asyncio
import gc
import itertools
import os
import sys
from collections.abc import Iterator
from contextlib import suppress
from types import FrameType
from typing import Any

import pytest

from harness import WAIT_MAX, DevCluster
from quorate_client import AsyncClient, Client, _drivers
from quorate_client._steps import Step

LEASE = 100 * WAIT_MAX


@pytest.fixture(autouse=True)
def assert_no_socket_leak() -> Iterator[None]:
    gc.collect()
    before = len(os.listdir("/dev/fd"))
    yield
    gc.collect()
    assert len(os.listdir("/dev/fd")) <= before


class Interrupter:
    """Raises `KeyboardInterrupt` at the first library line not yet interrupted in the current stage."""

    def __init__(self) -> None:
        self.interrupted: set[object] = set()
        self.stage = ""

    def __call__(self, frame: FrameType, event: str, _: object) -> Any:
        code = frame.f_code
        if "quorate_client" not in code.co_filename:
            return None
        if code.co_name in ("_try_acquire", "_release") and code.co_qualname.startswith("Lock"):
            self.stage = code.co_name
        point = self.stage, code, frame.f_lineno
        if event == "line" and point not in self.interrupted:
            self.interrupted.add(point)
            raise KeyboardInterrupt
        return self


def test_keyboard_interrupt_at_any_line_leaks_nothing(dev: DevCluster, key: str) -> None:
    interrupter = Interrupter()
    with Client(dev.nodes, token=dev.token, timeout=WAIT_MAX, max_connections=1) as db:
        for number in itertools.count():
            name = f"{key}{number}"
            interrupter.stage = ""
            db.close()
            try:
                sys.settrace(interrupter)
                with db.lock("strong", name, lease=LEASE):
                    pass
                break
            except KeyboardInterrupt:
                assert db.get("default", key, r=1).key == key
                assert not db.get("strong", name)
            finally:
                sys.settrace(None)
    assert number == len(interrupter.interrupted) > 500


@pytest.mark.parametrize("is_late", [False, True])
@pytest.mark.parametrize("is_repeated", [False, True])
def test_cancellation_at_any_wait_leaks_nothing(
    dev: DevCluster, key: str, is_repeated: bool, is_late: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    suspend = _drivers._suspend
    waits_left = 0
    holder: asyncio.Task[None] | None = None

    async def cancel_or_suspend(step: Step) -> object:
        nonlocal waits_left
        if asyncio.current_task() is holder and holder:
            waits_left -= 1
            if waits_left == 0 or (is_repeated and waits_left < 0):
                if is_late:
                    await suspend(step)  # The node has applied the request, but its response is unread.
                holder.cancel()
                await asyncio.sleep(0)
        return await suspend(step)

    async def hold(db: AsyncClient, name: str) -> None:
        async with db.lock("strong", name, lease=LEASE):
            await db.put("default", name, "v")

    async def try_all() -> None:
        nonlocal holder, waits_left
        for number in itertools.count(1):
            name = f"{key}{number}"
            waits_left = number
            async with AsyncClient(dev.nodes, token=dev.token, timeout=WAIT_MAX, max_connections=1) as db:
                holder = asyncio.create_task(hold(db, name))
                # These calls make the holder wait in the queue too.
                for got in await asyncio.gather(*(db.get("default", key) for _ in range(3))):
                    assert got.key == key
                with suppress(asyncio.CancelledError):
                    await holder
                assert not await db.get("strong", name)
            assert holder.cancelled() == (waits_left <= 0)
            if waits_left > 0:
                break
        assert number > 6

    monkeypatch.setattr(_drivers, "_suspend", cancel_or_suspend)
    asyncio.run(try_all())

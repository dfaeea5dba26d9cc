"""One client in several processes, threads, greenlets and event loops."""

import asyncio
import multiprocessing
import os
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from threading import Event

import httpx
import pytest

from harness import WAIT_MAX, Dev, Proxy, until
from quorate_client import AsyncClient, Client, LockLost

pytestmark = pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")

WORKERS = 4


def in_forks(work: Callable[[int], None]) -> None:
    """Runs `work` in several forked processes at once. Fails if one of them does."""
    forks = multiprocessing.get_context("fork")
    barrier = forks.Barrier(WORKERS)

    def run(number: int) -> None:
        barrier.wait(WAIT_MAX)
        work(number)

    workers = [forks.Process(target=run, args=[number], daemon=True) for number in range(WORKERS)]
    for worker in workers:
        worker.start()
    for worker in workers:
        worker.join(WAIT_MAX)
    assert [worker.exitcode for worker in workers] == [0] * WORKERS


def test_a_forked_process_gets_its_own_answers(db: Client, key: str) -> None:
    def count(worker: int) -> None:
        for total in range(1, 20):
            assert db.increment("strong", f"{key}{worker}", 100**worker) == total * 100**worker
        db.close()

    db.put("default", key, "parent")
    in_forks(count)
    assert db.get("default", key).value == b"parent"


def test_an_async_client_works_after_a_fork_and_in_a_later_loop(dev: Dev, key: str) -> None:
    db = AsyncClient(dev.nodes, token=dev.token, timeout=WAIT_MAX)

    async def count(worker: int) -> None:
        for total in range(1, 20):
            assert await db.increment("strong", f"{key}{worker}", 100**worker) == total * 100**worker
        await db.aclose()

    with asyncio.Runner() as parent:
        assert parent.run(db.increment("strong", key)) == 1
        in_forks(lambda worker: asyncio.run(count(worker)))
        assert parent.run(db.increment("strong", key)) == 2
    asyncio.run(count(WORKERS))


def test_a_forked_process_does_not_release_the_lock_of_its_parent(db: Client, key: str) -> None:
    with ExitStack() as block:
        lock = block.enter_context(db.lock("strong", key, lease=10 * WAIT_MAX, holder="parent"))

        def leave(_: int) -> None:
            assert not lock.held
            block.close()

        in_forks(leave)
        assert lock.held
        assert db.get("strong", key).value == b"parent"


def test_a_full_pool_holds_up_neither_a_lock_nor_a_forked_process(dev: Dev, db: Client, key: str) -> None:
    go_on = Event()
    proxy = Proxy("hang up", (), lambda: go_on.wait(2 * WAIT_MAX))
    with proxy.before(dev.nodes[0]), ThreadPoolExecutor() as threads:
        full = Client(proxy.address, token=dev.token, timeout=9 * WAIT_MAX, discover=False, max_connections=1)

        def write(worker: int) -> None:
            assert full.increment("strong", f"{key}{worker}") == 1

        try:
            with full.lock("strong", key, lease=30) as lock:
                proxy.methods = ("GET",)
                reads = [threads.submit(full.get, "default", key) for _ in range(3)]
                until(lambda: proxy.spoiled)
                proxy.methods = ()
                in_forks(write)
                until(lambda: db.get("strong", key).version != lock.token)
            assert not db.get("strong", key)
            assert not any(read.done() for read in reads)
        finally:
            go_on.set()
        assert [read.result().values for read in reads] == [[]] * 3


def test_10_000_calls_at_once_succeed_beside_waiters(dev: Dev, key: str) -> None:
    async def burst() -> None:
        async with AsyncClient(dev.nodes, token=dev.token) as db:
            waiters = asyncio.gather(*(db.wait("default", key, seconds=9 * WAIT_MAX) for _ in range(50)))
            keys = [f"{key}{number}" for number in range(10_000)]
            results = await asyncio.gather(*(db.get("default", key, r=1) for key in keys))
            assert [got.key for got in results] == keys
            await db.put("default", key, "done")
            assert all(await waiters)

    asyncio.run(burst())


def test_a_blocked_event_loop_loses_its_lock_but_no_call(
    dev: Dev, key: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    true_time = time.monotonic
    blocked = 0
    monkeypatch.setattr(time, "monotonic", lambda: true_time() + blocked)

    async def work() -> None:
        nonlocal blocked
        async with AsyncClient(dev.nodes, token=dev.token, timeout=WAIT_MAX, max_connections=2) as db:
            with pytest.raises(LockLost):
                async with db.lock("strong", key, lease=WAIT_MAX) as lock:
                    # One call is sent, one connects, and the others are in the queue.
                    calls = asyncio.gather(*(db.get("strong", key) for _ in range(5)))
                    await asyncio.sleep(0)
                    blocked = 2 * WAIT_MAX
                    assert not lock.held
                    assert all(await calls)
            assert not await db.get("strong", key)

    asyncio.run(work())


@pytest.mark.parametrize(
    ("server", "patch"),
    [
        ("gunicorn --worker-class sync", ""),
        ("gunicorn --worker-class gthread --threads 8", ""),
        ("gunicorn --worker-class gevent", ""),
        ("gunicorn --worker-class gevent", "first"),
        ("uvicorn", ""),
    ],
)
def test_each_visitor_of_a_web_server_gets_its_own_answer(dev: Dev, server: str, patch: str) -> None:
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        httpx.Client(timeout=WAIT_MAX, trust_env=False) as http,
    ):
        descriptor = listener.fileno()
        port = listener.getsockname()[1]
        if server == "uvicorn":
            options = f"--fd {descriptor} --lifespan off webapp:asgi"
        else:
            options = f"--bind fd://{descriptor} --preload -w 2 -t 0 --no-control-socket webapp:wsgi"
        node = dev.nodes[0].replace("http:", "https:")
        settings = {"NODE": node, "TOKEN": dev.token, "CA": str(dev.ca), "PATCH": patch}

        def visit(number: int) -> None:
            name = f"/{port}/{number}"
            assert http.get(f"http://127.0.0.1:{port}{name}", headers={"Connection": "close"}).text == name

        command = [sys.executable, "-B", "-m", *f"{server} {options}".split()]
        with subprocess.Popen(
            command, cwd=Path(__file__).parent, env=os.environ | settings, pass_fds=[descriptor]
        ) as process:
            listener.close()
            try:
                with ThreadPoolExecutor(12) as visitors:
                    list(visitors.map(visit, range(36)))
            finally:
                process.terminate()

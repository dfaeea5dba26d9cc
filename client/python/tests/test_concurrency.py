"""One client in several processes, threads, greenlets and event loops."""

import asyncio
import multiprocessing
import os
import signal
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

from harness import WAIT_MAX, DevCluster, Proxy, wait_until
from quorate_client import AsyncClient, Client, LockLost

pytestmark = pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")

WORKERS = 4


def in_forks(work: Callable[[int], None]) -> None:
    """Runs `work` concurrently in several forked processes. Fails if any of them fails."""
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


def test_forked_processes_receive_their_own_responses(db: Client, key: str) -> None:
    def count(worker: int) -> None:
        for total in range(1, 20):
            assert db.increment("strong", f"{key}{worker}", 100**worker) == total * 100**worker
        db.close()

    db.put("default", key, "parent")
    in_forks(count)
    assert db.get("default", key).value == b"parent"


def test_async_client_works_after_fork_and_in_new_event_loop(dev: DevCluster, key: str) -> None:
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


def test_forked_child_does_not_release_parent_lock(db: Client, key: str) -> None:
    with ExitStack() as block:
        lock = block.enter_context(db.lock("strong", key, lease=10 * WAIT_MAX, holder="parent"))

        def leave(_: int) -> None:
            assert not lock.held
            block.close()

        in_forks(leave)
        assert lock.held
        assert db.get("strong", key).value == b"parent"


def test_full_pool_does_not_block_locks_or_forked_children(dev: DevCluster, db: Client, key: str) -> None:
    resume = Event()
    proxy = Proxy("hang up", (), lambda: resume.wait(2 * WAIT_MAX))
    with proxy.in_front_of(dev.nodes[0]), ThreadPoolExecutor() as threads:
        full = Client(proxy.address, token=dev.token, timeout=9 * WAIT_MAX, discover=False, max_connections=1)

        def write(worker: int) -> None:
            assert full.increment("strong", f"{key}{worker}") == 1

        try:
            with full.lock("strong", key, lease=30) as lock:
                proxy.methods = ("GET",)
                reads = [threads.submit(full.get, "default", key) for _ in range(3)]
                wait_until(lambda: proxy.intercepted)
                proxy.methods = ()
                in_forks(write)
                wait_until(lambda: db.get("strong", key).version != lock.token)
            assert not db.get("strong", key)
            assert not any(read.done() for read in reads)
        finally:
            resume.set()
        assert [read.result().values for read in reads] == [[]] * 3


def test_10_000_concurrent_calls_succeed_during_long_polls(dev: DevCluster, key: str) -> None:
    async def burst() -> None:
        async with AsyncClient(dev.nodes, token=dev.token) as db:
            waiters = asyncio.gather(*(db.wait("default", key, seconds=9 * WAIT_MAX) for _ in range(50)))
            keys = [f"{key}{number}" for number in range(10_000)]
            results = await asyncio.gather(*(db.get("default", key, r=1) for key in keys))
            assert [got.key for got in results] == keys
            await db.put("default", key, "done")
            assert all(await waiters)

    asyncio.run(burst())


def test_blocked_event_loop_loses_lock_but_fails_no_call(
    dev: DevCluster, key: str, monkeypatch: pytest.MonkeyPatch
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


def webapp_environment(dev: DevCluster, stacks: Path, patch: str = "") -> dict[str, str]:
    node = dev.nodes[0].replace("http:", "https:")
    settings = {"NODE": node, "TOKEN": dev.token, "CA": str(dev.ca), "PATCH": patch, "STACKS": str(stacks)}
    return os.environ | settings


def test_preloading_web_application_starts_no_thread(dev: DevCluster, tmp_path: Path) -> None:
    # A thread that has used TLS takes a global OpenSSL lock as it exits, possibly after `join` has returned.
    # A worker forked at that moment inherits the lock, and its new threads hang in their first handshake.
    command = [sys.executable, "-B", "-c", "import threading; del threading.Thread.start; import webapp"]
    subprocess.run(command, cwd=Path(__file__).parent, env=webapp_environment(dev, tmp_path), check=True)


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
def test_web_server_workers_do_not_mix_up_responses(
    dev: DevCluster, server: str, patch: str, tmp_path: Path
) -> None:
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        httpx.Client(timeout=WAIT_MAX, trust_env=False) as http,
    ):
        descriptor = listener.fileno()
        port = listener.getsockname()[1]
        if server == "uvicorn":
            options = f"--fd {descriptor} --lifespan off --no-access-log webapp:asgi"
        else:
            options = f"--bind fd://{descriptor} --preload -w 2 -t 0 --no-control-socket webapp:wsgi"

        def visit(number: int) -> None:
            name = f"/{port}/{number}"
            assert http.get(f"http://127.0.0.1:{port}{name}", headers={"Connection": "close"}).text == name

        command = [sys.executable, "-B", "-m", *f"{server} {options}".split()]
        with subprocess.Popen(
            command,
            cwd=Path(__file__).parent,
            env=webapp_environment(dev, tmp_path, patch),
            pass_fds=[descriptor],
            process_group=0,
            stdout=subprocess.PIPE,
        ) as process:
            listener.close()
            try:
                with ThreadPoolExecutor(12) as visitors:
                    list(visitors.map(visit, range(36)))
            except httpx.TimeoutException as error:
                os.killpg(process.pid, signal.SIGALRM)
                process.communicate(timeout=WAIT_MAX)  # The pipe closes when the last worker has exited.
                for stacks in sorted(tmp_path.iterdir()):
                    error.add_note(f"Process {stacks.name}:\n{stacks.read_text()}")
                raise
            finally:
                process.terminate()

"""The two clients. They check arguments and run operations, and decide nothing about the protocol."""

import asyncio
import functools
import inspect
import math
import os
import random
import ssl
import threading
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from typing import Any, Concatenate, ParamSpec, Self, TypeVar

from . import _buckets, _keys, _many, _ranges
from ._arguments import Data, Parameters, is_header
from ._cluster import Cluster, Config
from ._drivers import iterate, iterate_async, run, run_async
from ._errors import InvalidArgument
from ._http import Address
from ._lock import Lock
from ._steps import Steps, Stream

P = ParamSpec("P")
T = TypeVar("T")
F = TypeVar("F", bound=Callable[..., object])

# An event loop has only weak references to its tasks.
_releases: set[asyncio.Task[None]] = set()


class _Base:
    def __init__(
        self,
        nodes: str | Sequence[str],
        *,
        token: str,
        ca: str | os.PathLike[str] | ssl.SSLContext | None = None,
        timeout: float | None = None,
        site: str | None = None,
        discover: bool = True,
        max_connections: int = 32,
        shuffle: bool = True,
    ) -> None:
        """Takes the addresses of some nodes, such as `https://db1:8400`. It connects at the first call.

        `ca` is the file of the CA to trust, instead of the system's.

        `timeout` bounds a call with its time in the queue and all its retries, in seconds. Without one, a
        call has 10 seconds, and its time in a queue that moves does not count. `max_connections` calls run
        at once in each process or event loop. Waits, feeds and the renewals of locks do not count.

        The client uses only nodes of `site`, by default that of the first answer. It stays with one node
        until that fails. With `shuffle=False` it tries them in the given order. With `discover`, it then
        tries the site's other nodes, unless an address has a path, as that of a proxy does.
        """
        Parameters(_Base.__init__).check((), {name: it for name, it in locals().items() if name != "self"})
        addresses = [Address.parse(str(node)) for node in ([nodes] if isinstance(nodes, str) else nodes)]
        if not addresses:
            raise InvalidArgument("give the address of at least one node, such as http://127.0.0.1:8400")
        if shuffle:
            random.SystemRandom().shuffle(addresses)
        token = token.strip()
        if not token or not is_header(token):
            raise InvalidArgument("invalid token; create one with `quorate tls token`")
        discover = discover and not any(address.path for address in addresses)
        config = Config(addresses, token, _tls(addresses, ca), timeout, site, discover, max_connections)
        self._cluster = Cluster(config, self._running_loop)

    @staticmethod
    def _running_loop() -> asyncio.AbstractEventLoop | None:
        return None


def _tls(
    addresses: list[Address], ca: str | os.PathLike[str] | ssl.SSLContext | None
) -> ssl.SSLContext | None:
    if not any(address.scheme == "https" for address in addresses):
        if ca is not None:
            raise InvalidArgument("`ca` is given, but no address begins with https://")
        return None
    if ca is not None and not isinstance(ca, str | os.PathLike):
        return ca
    try:
        return ssl.create_default_context(cafile=ca)
    except OSError as error:
        raise InvalidArgument(f"cannot read a CA from {ca}: {error}") from error


def _documented_as(operation: Callable[..., object]) -> Callable[[F], F]:
    """Gives a method the text and the parameters of an operation, as `help` shows them."""

    def decorate(method: F) -> F:
        cluster, *others = inspect.signature(operation).parameters.values()
        own = cluster.replace(name="self", annotation=cluster.empty)
        functools.update_wrapper(method, operation)
        vars(method)["__signature__"] = inspect.Signature([own, *others])
        return method

    return decorate


def _blocking(
    operation: Callable[Concatenate[Cluster, P], Steps[T]],
) -> Callable[Concatenate["Client", P], T]:
    parameters = Parameters(operation)

    @_documented_as(operation)
    def method(self: "Client", /, *args: P.args, **kwargs: P.kwargs) -> T:
        parameters.check(args, kwargs)
        return run(operation(self._cluster, *args, **kwargs))

    return method


def _iterating(
    operation: Callable[Concatenate[Cluster, P], Stream[T]],
) -> Callable[Concatenate["Client", P], Iterator[T]]:
    parameters = Parameters(operation)

    @_documented_as(operation)
    def method(self: "Client", /, *args: P.args, **kwargs: P.kwargs) -> Iterator[T]:
        parameters.check(args, kwargs)
        return iterate(operation(self._cluster, *args, **kwargs))

    return method


def _awaiting(
    operation: Callable[Concatenate[Cluster, P], Steps[T]],
) -> Callable[Concatenate["AsyncClient", P], Coroutine[Any, Any, T]]:
    parameters = Parameters(operation)

    @_documented_as(operation)
    async def method(self: "AsyncClient", /, *args: P.args, **kwargs: P.kwargs) -> T:
        parameters.check(args, kwargs)
        return await run_async(operation(self._cluster, *args, **kwargs))

    return method


def _streaming(
    operation: Callable[Concatenate[Cluster, P], Stream[T]],
) -> Callable[Concatenate["AsyncClient", P], AsyncIterator[T]]:
    parameters = Parameters(operation)

    @_documented_as(operation)
    def method(self: "AsyncClient", /, *args: P.args, **kwargs: P.kwargs) -> AsyncIterator[T]:
        parameters.check(args, kwargs)
        return iterate_async(operation(self._cluster, *args, **kwargs))

    return method


class Client(_Base):
    """A client that blocks. Threads may share it. A forked process opens connections of its own."""

    get = _blocking(_keys.get)
    put = _blocking(_keys.put)
    patch = _blocking(_keys.patch)
    delete = _blocking(_keys.delete)
    get_many = _blocking(_many.get_many)
    put_many = _blocking(_many.put_many)
    patch_many = _blocking(_many.patch_many)
    delete_many = _blocking(_many.delete_many)
    update = _blocking(_keys.update)
    edit = _blocking(_keys.edit)
    wait = _blocking(_keys.wait)
    renew = _blocking(_keys.renew)
    increment = _blocking(_keys.increment)
    counter = _blocking(_keys.counter)
    append = _blocking(_keys.append)
    add = _blocking(_keys.add)
    remove = _blocking(_keys.remove)
    items = _iterating(_ranges.items)
    find = _iterating(_ranges.find)
    keys = _iterating(_ranges.keys)
    feed = _iterating(_ranges.feed)
    buckets = _blocking(_buckets.buckets)
    get_bucket = _blocking(_buckets.get_bucket)
    put_bucket = _blocking(_buckets.put_bucket)
    drop_bucket = _blocking(_buckets.drop_bucket)
    put_index = _blocking(_buckets.put_index)
    drop_index = _blocking(_buckets.drop_index)

    @contextmanager
    def lock(
        self, bucket: str, key: Data, *, lease: float = 10, wait: float = math.inf, holder: str = ""
    ) -> Iterator[Lock]:
        """Holds a key of a strong bucket as a lock, for a `with` block. A thread renews it.

        Waits until the lock is free; after `wait` seconds, raises `Conflict` or `Unavailable`. The lock
        outlasts a dead holder by `lease` seconds. If it was lost, the end of the block raises `LockLost`.
        So does a release that no node confirms; the lock then ends with its lease.
        """
        _LOCK.check((bucket, key), {"lease": lease, "wait": wait, "holder": holder})
        lock = Lock(self._cluster, bucket, key, lease, holder)
        renewer = threading.Thread(target=run, args=[lock._keep()], name="quorate-lock", daemon=True)

        def release() -> None:
            if lock._is_own():
                lock._end()
                if renewer.is_alive():
                    renewer.join()
                run(lock._release())

        try:
            try:
                run(lock._acquire(wait))
                renewer.start()
                yield lock
            finally:
                release()
        except BaseException:
            release()  # An interrupt may have struck the first one.
            raise
        lock._raise_if_lost()

    def close(self) -> None:
        """Closes the connections. A later call opens new ones."""
        self._cluster.pools.own().close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


_LOCK = Parameters(Client.lock)


class AsyncClient(_Base):
    """A client for asyncio, with the methods of `Client`. A write that is cancelled may still be applied."""

    get = _awaiting(_keys.get)
    put = _awaiting(_keys.put)
    patch = _awaiting(_keys.patch)
    delete = _awaiting(_keys.delete)
    get_many = _awaiting(_many.get_many)
    put_many = _awaiting(_many.put_many)
    patch_many = _awaiting(_many.patch_many)
    delete_many = _awaiting(_many.delete_many)
    update = _awaiting(_keys.update)
    edit = _awaiting(_keys.edit)
    wait = _awaiting(_keys.wait)
    renew = _awaiting(_keys.renew)
    increment = _awaiting(_keys.increment)
    counter = _awaiting(_keys.counter)
    append = _awaiting(_keys.append)
    add = _awaiting(_keys.add)
    remove = _awaiting(_keys.remove)
    items = _streaming(_ranges.items)
    find = _streaming(_ranges.find)
    keys = _streaming(_ranges.keys)
    feed = _streaming(_ranges.feed)
    buckets = _awaiting(_buckets.buckets)
    get_bucket = _awaiting(_buckets.get_bucket)
    put_bucket = _awaiting(_buckets.put_bucket)
    drop_bucket = _awaiting(_buckets.drop_bucket)
    put_index = _awaiting(_buckets.put_index)
    drop_index = _awaiting(_buckets.drop_index)

    @asynccontextmanager
    async def lock(
        self, bucket: str, key: Data, *, lease: float = 10, wait: float = math.inf, holder: str = ""
    ) -> AsyncIterator[Lock]:
        """As `Client.lock`, for `async with`. A task renews the lock, so a blocked event loop loses it."""
        _LOCK.check((bucket, key), {"lease": lease, "wait": wait, "holder": holder})
        lock = Lock(self._cluster, bucket, key, lease, holder)
        renewer = None
        try:
            await run_async(lock._acquire(wait))
            renewer = asyncio.create_task(run_async(lock._keep()))
            yield lock
        finally:
            if lock._is_own():
                lock._end()
                if renewer:
                    renewer.cancel()
                await _release(lock)
        lock._raise_if_lost()

    async def aclose(self) -> None:
        """Closes the connections. A later call opens new ones."""
        self._cluster.pools.own().close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()

    @staticmethod
    def _running_loop() -> asyncio.AbstractEventLoop:
        return asyncio.get_running_loop()


async def _release(lock: Lock) -> None:
    try:
        await run_async(lock._release())
    except (asyncio.CancelledError, KeyboardInterrupt):
        # A task of its own finishes the release, however often the caller is cancelled.
        task = asyncio.create_task(run_async(lock._release()))
        _releases.add(task)
        task.add_done_callback(_releases.discard)
        await asyncio.shield(task)
        raise

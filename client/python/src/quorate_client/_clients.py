"""The sync and async clients. They validate arguments and run operations, and contain no protocol logic."""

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

from . import _buckets, _keys, _multi_key, _ranges
from ._arguments import ArgumentValidator, Data, is_header
from ._cluster import Cluster, Config
from ._drivers import iterate, iterate_async, run, run_async
from ._errors import InvalidArgument
from ._http import Address
from ._lock import Lock
from ._steps import Steps, Stream

P = ParamSpec("P")
T = TypeVar("T")
F = TypeVar("F", bound=Callable[..., object])

# Keeps background lock releases alive, because an event loop holds only weak references to tasks.
_release_tasks: set[asyncio.Task[None]] = set()


class _BaseClient:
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
        plaintext: bool = False,
    ) -> None:
        """Takes the addresses of some nodes, such as `https://db1:8400`. It connects at the first call.

        `ca` is the certificate file of the CA to trust instead of the system's CAs. An `http://` address
        must be `localhost` or a loopback address, unless `plaintext` allows sending the token unencrypted.

        `timeout` limits a call in seconds, including queueing and retries. The default is 10 seconds, not
        counting time in a queue that is advancing. Each process or event loop runs up to `max_connections`
        calls concurrently, not counting waits, feeds and lock renewals.

        The client uses only nodes of `site`, which defaults to the site of the first node to respond. It uses
        one node until it fails or is slow. With `shuffle=False`, it tries the addresses in order. With
        `discover`, it then tries the site's other nodes, unless an address has a path, as behind a proxy.
        """
        _, checked = ArgumentValidator(_BaseClient.__init__).check(
            (), {name: it for name, it in locals().items() if name != "self"}
        )
        nodes, site = checked["nodes"], checked["site"]
        addresses = [Address.parse(str(node)) for node in ([nodes] if isinstance(nodes, str) else nodes)]
        if not addresses:
            raise InvalidArgument("give the address of at least one node, such as http://127.0.0.1:8400")
        if not plaintext and (exposed := next(filter(Address.exposes_token, addresses), None)):
            raise InvalidArgument(
                f"{exposed} would get the token unencrypted; nothing was sent. Use https:// with the same "
                "port, or pass plaintext=True if a service mesh or a tunnel protects the traffic"
            )
        if shuffle:
            random.SystemRandom().shuffle(addresses)
        token = token.strip()
        if not token or not is_header(token):
            raise InvalidArgument("invalid token; create one with `quorate tls token`")
        discover = discover and not any(address.path for address in addresses)
        config = Config(
            addresses, token, _tls_context(addresses, ca), timeout, site, discover, max_connections, plaintext
        )
        self._cluster = Cluster(config, self._running_loop)

    @staticmethod
    def _running_loop() -> asyncio.AbstractEventLoop | None:
        return None


def _tls_context(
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
    """Copies an operation's docstring and signature to a method, for `help`."""

    def decorate(method: F) -> F:
        cluster, *others = inspect.signature(operation).parameters.values()
        own = cluster.replace(name="self", annotation=cluster.empty)
        functools.update_wrapper(method, operation)
        vars(method)["__signature__"] = inspect.Signature([own, *others])
        return method

    return decorate


def _sync_method(
    operation: Callable[Concatenate[Cluster, P], Steps[T]],
) -> Callable[Concatenate["Client", P], T]:
    parameters = ArgumentValidator(operation)

    @_documented_as(operation)
    def method(self: "Client", /, *args: P.args, **kwargs: P.kwargs) -> T:
        args, kwargs = parameters.check(args, kwargs)
        return run(operation(self._cluster, *args, **kwargs))

    return method


def _sync_iterator(
    operation: Callable[Concatenate[Cluster, P], Stream[T]],
) -> Callable[Concatenate["Client", P], Iterator[T]]:
    parameters = ArgumentValidator(operation)

    @_documented_as(operation)
    def method(self: "Client", /, *args: P.args, **kwargs: P.kwargs) -> Iterator[T]:
        args, kwargs = parameters.check(args, kwargs)
        return iterate(operation(self._cluster, *args, **kwargs))

    return method


def _async_method(
    operation: Callable[Concatenate[Cluster, P], Steps[T]],
) -> Callable[Concatenate["AsyncClient", P], Coroutine[Any, Any, T]]:
    parameters = ArgumentValidator(operation)

    @_documented_as(operation)
    async def method(self: "AsyncClient", /, *args: P.args, **kwargs: P.kwargs) -> T:
        args, kwargs = parameters.check(args, kwargs)
        return await run_async(operation(self._cluster, *args, **kwargs))

    return method


def _async_iterator(
    operation: Callable[Concatenate[Cluster, P], Stream[T]],
) -> Callable[Concatenate["AsyncClient", P], AsyncIterator[T]]:
    parameters = ArgumentValidator(operation)

    @_documented_as(operation)
    def method(self: "AsyncClient", /, *args: P.args, **kwargs: P.kwargs) -> AsyncIterator[T]:
        args, kwargs = parameters.check(args, kwargs)
        return iterate_async(operation(self._cluster, *args, **kwargs))

    return method


class Client(_BaseClient):
    """A blocking, thread-safe client. A forked process opens its own connections."""

    get = _sync_method(_keys.get)
    put = _sync_method(_keys.put)
    patch = _sync_method(_keys.patch)
    delete = _sync_method(_keys.delete)
    get_many = _sync_method(_multi_key.get_many)
    put_many = _sync_method(_multi_key.put_many)
    patch_many = _sync_method(_multi_key.patch_many)
    delete_many = _sync_method(_multi_key.delete_many)
    update = _sync_method(_keys.update)
    edit = _sync_method(_keys.edit)
    wait = _sync_method(_keys.wait)
    renew = _sync_method(_keys.renew)
    increment = _sync_method(_keys.increment)
    counter = _sync_method(_keys.counter)
    append = _sync_method(_keys.append)
    add = _sync_method(_keys.add)
    remove = _sync_method(_keys.remove)
    items = _sync_iterator(_ranges.items)
    find = _sync_iterator(_ranges.find)
    keys = _sync_iterator(_ranges.keys)
    feed = _sync_iterator(_ranges.feed)
    buckets = _sync_method(_buckets.buckets)
    get_bucket = _sync_method(_buckets.get_bucket)
    put_bucket = _sync_method(_buckets.put_bucket)
    drop_bucket = _sync_method(_buckets.drop_bucket)
    put_index = _sync_method(_buckets.put_index)
    drop_index = _sync_method(_buckets.drop_index)

    @contextmanager
    def lock(
        self, bucket: str, key: Data, *, lease: float = 10, wait: float = math.inf, holder: str = ""
    ) -> Iterator[Lock]:
        """Holds a key of a strong bucket as a lock, for a `with` block. A thread renews it.

        Waits until the lock is free; after `wait` seconds, raises `Conflict` or `Unavailable`. A dead
        holder's lock expires after `lease` seconds. Leaving the block raises `LockLost` if the lock was lost,
        or if no node confirms the release; the lock is then freed when its lease expires.
        """
        (bucket, key), _ = _LOCK_VALIDATOR.check(
            (bucket, key), {"lease": lease, "wait": wait, "holder": holder}
        )
        lock = Lock(self._cluster, bucket, key, lease, holder)
        renewer = threading.Thread(target=run, args=[lock._renew_loop()], name="quorate-lock", daemon=True)

        def release() -> None:
            if lock._is_same_process():
                lock._stop_renewing()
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
            release()  # `KeyboardInterrupt` may have interrupted the first release.
            raise
        lock._raise_if_lost()

    def close(self) -> None:
        """Closes the connections. A later call opens new ones."""
        self._cluster.pools.current().close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


_LOCK_VALIDATOR = ArgumentValidator(Client.lock)


class AsyncClient(_BaseClient):
    """A client for asyncio, with the methods of `Client`. A write that is cancelled may still be applied."""

    get = _async_method(_keys.get)
    put = _async_method(_keys.put)
    patch = _async_method(_keys.patch)
    delete = _async_method(_keys.delete)
    get_many = _async_method(_multi_key.get_many)
    put_many = _async_method(_multi_key.put_many)
    patch_many = _async_method(_multi_key.patch_many)
    delete_many = _async_method(_multi_key.delete_many)
    update = _async_method(_keys.update)
    edit = _async_method(_keys.edit)
    wait = _async_method(_keys.wait)
    renew = _async_method(_keys.renew)
    increment = _async_method(_keys.increment)
    counter = _async_method(_keys.counter)
    append = _async_method(_keys.append)
    add = _async_method(_keys.add)
    remove = _async_method(_keys.remove)
    items = _async_iterator(_ranges.items)
    find = _async_iterator(_ranges.find)
    keys = _async_iterator(_ranges.keys)
    feed = _async_iterator(_ranges.feed)
    buckets = _async_method(_buckets.buckets)
    get_bucket = _async_method(_buckets.get_bucket)
    put_bucket = _async_method(_buckets.put_bucket)
    drop_bucket = _async_method(_buckets.drop_bucket)
    put_index = _async_method(_buckets.put_index)
    drop_index = _async_method(_buckets.drop_index)

    @asynccontextmanager
    async def lock(
        self, bucket: str, key: Data, *, lease: float = 10, wait: float = math.inf, holder: str = ""
    ) -> AsyncIterator[Lock]:
        """As `Client.lock`, for `async with`. A task renews the lock, so a blocked event loop loses it."""
        (bucket, key), _ = _LOCK_VALIDATOR.check(
            (bucket, key), {"lease": lease, "wait": wait, "holder": holder}
        )
        lock = Lock(self._cluster, bucket, key, lease, holder)
        renewer = None
        try:
            await run_async(lock._acquire(wait))
            renewer = asyncio.create_task(run_async(lock._renew_loop()))
            yield lock
        finally:
            if lock._is_same_process():
                lock._stop_renewing()
                if renewer:
                    renewer.cancel()
                await _release(lock)
        lock._raise_if_lost()

    async def aclose(self) -> None:
        """Closes the connections. A later call opens new ones."""
        self._cluster.pools.current().close()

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
        # Finish the release in a separate task, which survives repeated cancellation of the caller.
        task = asyncio.create_task(run_async(lock._release()))
        _release_tasks.add(task)
        task.add_done_callback(_release_tasks.discard)
        await asyncio.shield(task)
        raise

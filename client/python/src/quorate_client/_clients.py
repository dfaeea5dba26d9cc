"""The two clients. They do the IO that operations ask for, and decide nothing about the protocol."""

import asyncio
import functools
import inspect
import math
import os
import random
import ssl
import threading
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from typing import Any, Concatenate, ParamSpec, Self, TypeVar

import httpx

from . import _buckets, _keys, _ranges
from ._call import Cluster, Emit, Pause, Reply, Send, Steps, Stream, no_answer, unreachable
from ._errors import InvalidArgument, QuorateError, Untrusted
from ._lock import Lock
from ._pools import Pools

P = ParamSpec("P")
T = TypeVar("T")
F = TypeVar("F", bound=Callable[..., object])

# No limit on open connections: requests that wait must not hold up the renewal of a lock.
_LIMITS = httpx.Limits(max_connections=None, max_keepalive_connections=32, keepalive_expiry=30)
_FAILURES = (httpx.RequestError, httpx.InvalidURL, ssl.SSLError)


class _Base:
    def __init__(
        self,
        nodes: str | Sequence[str],
        *,
        token: str,
        ca: str | os.PathLike[str] | ssl.SSLContext | None = None,
        timeout: float = 10,
        shuffle: bool = True,
    ) -> None:
        """Takes the addresses of some nodes, such as `https://db1:8400`. It connects at the first call.

        `ca` is the file of the authority to trust, instead of the system's. `timeout` bounds a call with all
        its retries, in seconds. A client stays with one node until that fails. With `shuffle=False` it
        tries them in the given order; otherwise many clients spread over the nodes.
        """
        self._cluster = Cluster([nodes] if isinstance(nodes, str) else nodes, token, timeout)
        if shuffle:
            random.shuffle(self._cluster.nodes)
        if isinstance(ca, ssl.SSLContext):
            self._open(ca)
        elif any(node.startswith("https:") for node in self._cluster.nodes):
            try:
                self._open(ssl.create_default_context(cafile=ca))
            except OSError as error:
                raise InvalidArgument(f"cannot read an authority from {ca}: {error}") from error
        elif ca is not None:
            raise InvalidArgument("`ca` is given, but no address begins with https://")
        else:
            self._open(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))

    def _open(self, tls: ssl.SSLContext) -> None:
        raise NotImplementedError


def _request(send: Send) -> httpx.Request:
    timeouts = {"connect": send.connect_timeout, "read": send.timeout, "write": send.timeout}
    url = send.node + send.target
    return httpx.Request(
        send.method, url, headers=send.headers, content=send.body, extensions={"timeout": timeouts}
    )


def _failure(send: Send, error: Exception) -> QuorateError:
    why = str(error) or type(error).__name__
    if isinstance(error, httpx.InvalidURL):
        return InvalidArgument(f"{why}; nothing was applied")
    if not isinstance(error, httpx.ConnectError | httpx.ConnectTimeout):
        return no_answer(why)
    if "CERTIFICATE_VERIFY_FAILED" in why:
        return Untrusted(
            f"the certificate of {send.node} is not trusted ({why}); nothing was applied. Give the cluster's "
            "authority as `ca`, and use a host name or address that is in the certificate"
        )
    return unreachable(why)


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
    @_documented_as(operation)
    def method(self: "Client", /, *args: P.args, **kwargs: P.kwargs) -> T:
        return self._run(operation(self._cluster, *args, **kwargs))

    return method


def _iterating(
    operation: Callable[Concatenate[Cluster, P], Stream[T]],
) -> Callable[Concatenate["Client", P], Iterator[T]]:
    @_documented_as(operation)
    def method(self: "Client", /, *args: P.args, **kwargs: P.kwargs) -> Iterator[T]:
        steps, result = operation(self._cluster, *args, **kwargs), None
        while step := _next(steps, result):
            if isinstance(step, Emit):
                yield step.element
            else:
                result = self._do(step)

    return method


def _awaiting(
    operation: Callable[Concatenate[Cluster, P], Steps[T]],
) -> Callable[Concatenate["AsyncClient", P], Coroutine[Any, Any, T]]:
    @_documented_as(operation)
    async def method(self: "AsyncClient", /, *args: P.args, **kwargs: P.kwargs) -> T:
        return await self._run(operation(self._cluster, *args, **kwargs))

    return method


def _streaming(
    operation: Callable[Concatenate[Cluster, P], Stream[T]],
) -> Callable[Concatenate["AsyncClient", P], AsyncIterator[T]]:
    @_documented_as(operation)
    async def method(self: "AsyncClient", /, *args: P.args, **kwargs: P.kwargs) -> AsyncIterator[T]:
        steps, result = operation(self._cluster, *args, **kwargs), None
        while step := _next(steps, result):
            if isinstance(step, Emit):
                yield step.element
            else:
                result = await self._do(step)

    return method


def _next(steps: Stream[T], result: object) -> Send | Pause | Emit[T] | None:
    try:
        return steps.send(result)
    except StopIteration:
        return None


class Client(_Base):
    """A client that blocks. Threads may share it. A forked process opens connections of its own."""

    get = _blocking(_keys.get)
    put = _blocking(_keys.put)
    delete = _blocking(_keys.delete)
    update = _blocking(_keys.update)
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
        self, bucket: str, key: _keys.Data, *, lease: float = 10, wait: float = math.inf, holder: str = ""
    ) -> Iterator[Lock]:
        """Holds a key of a strong bucket as a lock, for a `with` block. A thread renews it.

        Waits until the lock is free; after `wait` seconds, raises `Conflict` or `Unavailable`. The lock
        outlasts a dead holder by `lease` seconds. If it was lost, the end of the block raises `LockLost`.
        """
        lock, released = Lock(self._cluster, bucket, key, lease, holder), threading.Event()

        def keep() -> None:
            while lock.held and not released.wait(lock._renew_in()):
                self._run(lock._renew())

        self._run(lock._acquire(wait))
        keeper = threading.Thread(target=keep, name="quorate-lock", daemon=True)
        keeper.start()
        try:
            yield lock
        finally:
            released.set()
            keeper.join()
            lost = self._run(lock._release())
        if lost:
            raise lost

    def close(self) -> None:
        """Closes the connections."""
        self._pools.own().close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _open(self, tls: ssl.SSLContext) -> None:
        # The bare transport has no cookies, redirects, or proxies from the environment.
        self._pools = Pools(lambda: httpx.HTTPTransport(verify=tls, limits=_LIMITS))

    def _run(self, steps: Steps[T]) -> T:
        result = None
        try:
            while True:
                result = self._do(steps.send(result))
        except StopIteration as end:
            value: T = end.value
            return value

    def _do(self, step: Send | Pause) -> Reply | QuorateError | None:
        if isinstance(step, Pause):
            time.sleep(step.seconds)
            return None
        try:
            response = self._pools.own().handle_request(_request(step))
            try:
                return Reply(response.status_code, response.headers, response.read())
            finally:
                response.close()
        except _FAILURES as error:
            return _failure(step, error)


class AsyncClient(_Base):
    """A client for asyncio, with the methods of `Client`. A write that is cancelled may still be applied."""

    get = _awaiting(_keys.get)
    put = _awaiting(_keys.put)
    delete = _awaiting(_keys.delete)
    update = _awaiting(_keys.update)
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
        self, bucket: str, key: _keys.Data, *, lease: float = 10, wait: float = math.inf, holder: str = ""
    ) -> AsyncIterator[Lock]:
        """As `Client.lock`, for `async with`. A task renews the lock, so do not stall the event loop."""
        lock, released = Lock(self._cluster, bucket, key, lease, holder), asyncio.Event()

        async def keep() -> None:
            while lock.held:
                with suppress(TimeoutError):
                    await asyncio.wait_for(released.wait(), lock._renew_in())
                if released.is_set():
                    return
                await self._run(lock._renew())

        await self._run(lock._acquire(wait))
        keeper = asyncio.create_task(keep())
        try:
            yield lock
        finally:
            released.set()
            await keeper
            lost = await self._run(lock._release())
        if lost:
            raise lost

    async def aclose(self) -> None:
        """Closes the connections of the running event loop."""
        await self._pools.own(asyncio.get_running_loop()).aclose()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()

    def _open(self, tls: ssl.SSLContext) -> None:
        self._pools = Pools(lambda: httpx.AsyncHTTPTransport(verify=tls, limits=_LIMITS))

    async def _run(self, steps: Steps[T]) -> T:
        result = None
        try:
            while True:
                result = await self._do(steps.send(result))
        except StopIteration as end:
            value: T = end.value
            return value

    async def _do(self, step: Send | Pause) -> Reply | QuorateError | None:
        if isinstance(step, Pause):
            await asyncio.sleep(step.seconds)
            return None
        try:
            response = await self._pools.own(asyncio.get_running_loop()).handle_async_request(_request(step))
            try:
                return Reply(response.status_code, response.headers, await response.aread())
            finally:
                await response.aclose()
        except _FAILURES as error:
            return _failure(step, error)

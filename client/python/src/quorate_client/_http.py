"""HTTP/1.1 on non-blocking sockets, with llhttp as the parser.

A connection belongs to no thread or event loop. TLS runs in memory, so closing a connection sends nothing:
a forked process can close its copy without harm to the parent.
"""

import ipaddress
import math
import os
import socket
import ssl
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from types import SimpleNamespace
from typing import Any, NamedTuple, Self
from urllib.parse import quote, urlsplit

import httptools

from ._dns import resolve
from ._errors import InvalidArgument
from ._steps import Poll, Steps, Timer

_READ_BYTES = 64 << 10
LARGE_MESSAGE_BYTES = 64 << 10


class Address(NamedTuple):
    scheme: str
    host: str
    port: int
    authority: str
    path: str

    @classmethod
    def parse(cls, text: str) -> Self:
        with suppress(ValueError):
            url = urlsplit(text)
            is_plain = not (url.query or url.fragment or "@" in url.netloc or " " in url.netloc)
            if url.scheme in ("http", "https") and url.hostname and url.port != 0 and is_plain:
                host = url.hostname.encode("idna").decode()
                port = url.port or (443 if url.scheme == "https" else 80)
                authority = url.netloc.lower().replace(url.hostname, host, 1)
                return cls(url.scheme, host, port, authority, quote(url.path.rstrip("/"), safe="/%"))
        raise InvalidArgument(f"{text!r} is not a node address such as http://127.0.0.1:8400")

    def exposes_token(self) -> bool:
        """True if requests may leave this machine unencrypted. DNS could point any other name elsewhere."""
        if self.scheme == "https" or self.host == "localhost":
            return False
        try:
            ip = ipaddress.ip_address(self.host)
        except ValueError:
            return True
        return not (getattr(ip, "ipv4_mapped", None) or ip).is_loopback

    def __str__(self) -> str:
        return f"{self.scheme}://{self.authority}{self.path}"


class Reply(NamedTuple):
    status: int
    headers: dict[bytes, bytes]
    body: bytes
    is_connected: Callable[[], bool] = lambda: False
    """Tells whether the connection that carried the reply is still open."""

    def header(self, name: bytes) -> str:
        """Returns a header by its lower-case name, or "" if it is missing."""
        return self.headers.get(name, b"").decode("latin-1")


class Uploads:
    """The requests in flight. Together, small ones can fill a slow link as a large one does."""

    def __init__(self) -> None:
        self.began_at: dict[Deadline, float] = {}

    def are_large(self, *, older_than: float) -> bool:
        before = time.monotonic() - older_than
        sizes = (it.request_bytes for it, began in self.began_at.copy().items() if began <= before)
        return sum(sizes) > LARGE_MESSAGE_BYTES


class Deadline:
    """The part of a call's time that one attempt may use, and the attempt's progress."""

    request_bytes = 0
    response_bytes = 0
    may_extend = False
    """True if a large request or a slow response may use the time that is reserved for other attempts."""
    may_outlast_call = False
    """True if a response that keeps arriving may also exceed the call's timeout."""
    is_divisible = False
    """True for a batch, which can be split. It gets more time only for a response that will be complete."""
    uploads: Uploads | None = None
    _responding_since = 0.0

    def __init__(self, timer: Timer, seconds: float) -> None:
        self.timer = timer
        self._seconds = seconds
        self._reserved = timer.remaining() - seconds

    def remaining(self) -> float:
        return self.timer.remaining() - self._reserved

    def extended_by(self, seconds: float) -> "Deadline":
        later = Deadline(self.timer, self.remaining() + seconds)
        later.may_extend, later.may_outlast_call = self.may_extend, self.may_outlast_call
        return later

    def begin_request(self) -> None:
        """Gives a large request all of the call's time, because buffers hide the progress of an upload."""
        if self.may_extend and not self.is_divisible and self.request_bytes > LARGE_MESSAGE_BYTES:
            self._reserved = 0

    def restart(self, *, may_outlast_call: bool = False) -> None:
        """Restarts the attempt's time, because the node has just shown that it is reachable."""
        reserved = self.timer.remaining() - self._seconds
        self._reserved = min(self._reserved, reserved if may_outlast_call else max(reserved, 0))

    def record_received(self, size: int, total: float) -> None:
        """`total` is the expected size of the response, or infinity if that is unknown."""
        if not self.response_bytes:
            self._responding_since = time.monotonic()
        self.response_bytes += size
        needed = (time.monotonic() - self._responding_since) * (total / self.response_bytes - 1)
        if self.may_extend and (
            self.may_outlast_call or not self.is_divisible or needed < self.timer.remaining()
        ):
            self.restart(may_outlast_call=self.may_outlast_call)

    def _waits_for_uploads(self) -> bool:
        """True if a retry would only queue behind the uploads that delay this attempt."""
        if not self.uploads or not self.may_extend or self.is_divisible:
            return False
        return self.uploads.are_large(older_than=self._seconds / 2)

    def poll(self, sock: socket.socket, *, for_writing: bool = False) -> Steps[None]:
        if self.remaining() <= 0 and self._waits_for_uploads():
            self._reserved = min(self._reserved, 0)
        remaining = self.remaining()
        if remaining <= 0:
            raise TimeoutError("timed out")
        return self.timer.wait(Poll(min(remaining, self._seconds / 4), sock.fileno(), for_writing))


class Connection:
    """Carries one request at a time. Its methods raise `OSError`."""

    _socket: socket.socket
    _tls: ssl.SSLObject | None = None
    is_reusable = False
    idle_since = 0.0

    def open(self, address: Address, tls: ssl.SSLContext | None, deadline: Deadline) -> Steps[None]:
        targets = yield from resolve(address.host, address.port, deadline.timer, deadline.remaining() / 2)
        while True:
            share = Deadline(deadline.timer, deadline.remaining() / len(targets))
            try:
                yield from self._connect(*targets.pop(0), share)
                break
            except OSError:
                self.close()
                if not targets:
                    raise
        deadline.restart()
        if address.scheme == "https":
            assert tls
            yield from self._handshake(tls, address.host, deadline)
            deadline.restart()

    def close(self) -> None:
        if hasattr(self, "_socket"):
            self._socket.close()

    def is_alive(self) -> bool:
        """False if the peer has closed this idle connection, or has sent unsolicited data."""
        try:
            self._socket.recv(1)
        except OSError as error:
            return isinstance(error, BlockingIOError)
        return False

    def is_open(self) -> bool:
        """Unlike `is_alive`, this consumes nothing, so another thread may be using the connection."""
        try:
            return bool(self._socket.recv(1, socket.MSG_PEEK)) and not self.is_reusable
        except OSError as error:
            return isinstance(error, BlockingIOError)

    def exchange(self, request: bytes, deadline: Deadline) -> Steps[Reply]:
        self.is_reusable = False
        deadline.begin_request()
        if self._tls:
            self._tls.write(request)
            request = self._outgoing.read()
        try:
            yield from self._send(request, deadline)
        except ConnectionError:
            # A peer that rejects a large body may respond and disconnect before reading all of it.
            return (yield from self._read_reply(deadline))
        yield from deadline.poll(self._socket)
        return (yield from self._read_reply(deadline))

    def _connect(self, family: int, target: Any, deadline: Deadline) -> Steps[None]:
        self._socket = socket.socket(family)
        self._socket.setblocking(False)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        with suppress(BlockingIOError):
            self._socket.connect(target)
        while True:
            yield from deadline.poll(self._socket, for_writing=True)
            if code := self._socket.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
                raise OSError(code, os.strerror(code))
            with suppress(OSError):
                self._socket.getpeername()
                return

    def _handshake(self, tls: ssl.SSLContext, host: str, deadline: Deadline) -> Steps[None]:
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._tls = tls.wrap_bio(self._incoming, self._outgoing, server_hostname=host)
        while True:
            with suppress(ssl.SSLWantReadError):
                # The last handshake message is sent together with the first request.
                return self._tls.do_handshake()
            yield from self._send(self._outgoing.read(), deadline)
            yield from self._receive_records(deadline)

    def _send(self, data: bytes, deadline: Deadline) -> Steps[None]:
        unsent = memoryview(data)
        while unsent:
            try:
                unsent = unsent[self._socket.send(unsent) :]
            except BlockingIOError:
                yield from deadline.poll(self._socket, for_writing=True)

    def _receive(self, deadline: Deadline) -> Steps[bytes]:
        # Read before checking the deadline, so that a response that has already arrived never times out.
        while True:
            try:
                return self._socket.recv(_READ_BYTES)
            except BlockingIOError:
                yield from deadline.poll(self._socket)

    def _receive_records(self, deadline: Deadline) -> Steps[None]:
        if records := (yield from self._receive(deadline)):
            self._incoming.write(records)
        else:
            self._incoming.write_eof()

    def _decrypt(self, tls: ssl.SSLObject, deadline: Deadline) -> Steps[bytes]:
        while True:
            try:
                return tls.read(_READ_BYTES)
            except ssl.SSLWantReadError:
                yield from self._receive_records(deadline)

    def _read_reply(self, deadline: Deadline) -> Steps[Reply]:
        fields: dict[bytes, bytes] = {}
        chunks: list[bytes] = []
        events: list[str] = []
        # Use only built-in callbacks: the parser would wrap a `KeyboardInterrupt` from Python code.
        callbacks = SimpleNamespace(
            on_message_begin=partial(events.append, "begin"),
            on_header=fields.__setitem__,
            on_body=chunks.append,
            on_message_complete=partial(events.append, "end"),
        )
        parser = httptools.HttpResponseParser(callbacks)
        while "end" not in events:
            data = yield from (self._decrypt(self._tls, deadline) if self._tls else self._receive(deadline))
            if not data:
                break
            try:
                parser.feed_data(data)
            except (httptools.HttpParserError, httptools.HttpParserUpgrade) as error:
                raise ConnectionError(f"the response is not HTTP: {error}") from None
            lengths = (float(value) for name, value in fields.items() if name.lower() == b"content-length")
            deadline.record_received(len(data), next(lengths, math.inf))
        headers = {name.lower(): value for name, value in fields.items()}
        status = parser.get_status_code()
        if events == ["begin", "end"] and status >= 200:
            is_closing = b"close" in headers.get(b"connection", b"").lower()
            has_more = self._tls is not None and self._incoming.pending > 0
            self.is_reusable = parser.get_http_version() == "1.1" and not is_closing and not has_more
        elif "end" in events:
            raise ConnectionError("received more than one response to a request")
        elif not chunks or b"content-length" in headers or b"transfer-encoding" in headers:
            raise ConnectionError("the connection was closed before the end of the response")
        return Reply(status, headers, b"".join(chunks), self.is_open)

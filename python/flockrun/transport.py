"""Sends HTTP requests to one node, over connections whose other end was checked.

- `Endpoint._open` is the only source of connections. It returns one only after the check, and before any byte of HTTP
  was sent. So neither the token nor a request reaches another server.
- Only HTTPS carries the token. There are no redirects, and no proxies: those are for the web, not for this cluster.

This module uses the parser h11 directly, because whole HTTP libraries leave little room for that check, and their work
for each request would be a large part of a short call.
"""

from __future__ import annotations

import asyncio
import functools
import io
import json
import socket
import ssl
import time
from collections.abc import AsyncGenerator, Callable, Mapping
from contextlib import aclosing
from dataclasses import dataclass
from typing import Any, cast

import h11

from . import node_clock
from .background import in_thread
from .settings import Address
from .system import enclosing_job
from .tokens import Token
from .version import VERSION

# How long a node may take to accept a connection, and again for the TLS handshake, in seconds.
CONNECT_TIMEOUT = 3
# The same for both steps through SSH, where they queue behind the uploads.
SSH_CONNECT_TIMEOUT = 3 * CONNECT_TIMEOUT
# How long an unused connection may be used again, in seconds. A node closes it after 15.
MAX_IDLE_SECONDS = 10
# The size of the parts in which a body is sent, and the most that is received ahead of its reader.
PART_BYTES = 1 << 20

Content = bytes | bytearray | memoryview


class NoAnswer(Exception):
    """The connection has failed, or its other end is no node of the cluster. The text says why."""


@dataclass(frozen=True)
class Request:
    """A request that may be sent several times."""

    method: str
    # The path and the query.
    target: str
    headers: Mapping[str, str]
    content: Content
    # How long the node may be silent, in seconds.
    timeout: float


class Response:
    """An answer whose body may still arrive. `content` is empty until `read` has returned."""

    def __init__(self, status: int, channel: _Channel, release: Callable[[_Channel], None]) -> None:
        self.status = status
        self.content = b""
        self._channel: _Channel | None = channel
        self._release = release

    async def parts(self) -> AsyncGenerator[bytes, None]:
        try:
            while self._channel is not None and isinstance(event := await self._channel.receive(), h11.Data):
                yield event.data
        finally:
            self.close()

    async def lines(self) -> AsyncGenerator[bytes, None]:
        """Returns the complete lines. Only `\\n` ends a line: JSON may contain U+2028 and U+0085 as they are."""
        rest = b""
        async with aclosing(self.parts()) as parts:
            async for part in parts:
                *lines, rest = (rest + part).split(b"\n")
                for line in lines:
                    yield line

    async def read(self) -> None:
        body = io.BytesIO()
        async for part in self.parts():
            body.write(part)
        self.content = body.getvalue()

    def json(self) -> Any:
        return json.loads(self.content)

    def close(self) -> None:
        if self._channel is not None:
            channel, self._channel = self._channel, None
            self._release(channel)


class Endpoint:
    """The connections to one address. `accepts_listener` checks the other end of those without TLS.

    With `ssh_socket`, they begin at that Unix socket, which `ssh` forwards to the address.
    """

    def __init__(
        self,
        address: Address,
        token: Token | None,
        accepts_listener: Callable[[Address], bool],
        ssh_socket: str | None = None,
    ) -> None:
        self.address = address
        self._ssh_socket = ssh_socket
        self._token = token
        self._accepts_listener = accepts_listener
        self._headers = [("Host", address.authority), ("User-Agent", f"flockrun/{VERSION}")]
        if job := enclosing_job():
            self._headers.append(("Flockwork-Job", job))
        if address.is_https and token is not None:
            self._headers.append(("Authorization", f"Bearer {token.secret}"))
        self._idle: list[tuple[float, _Channel]] = []
        self._is_closed = False

    async def send(self, request: Request) -> Response:
        """Returns the beginning of the answer. The caller reads or closes it."""
        while self._idle:
            since, channel = self._idle.pop()
            if channel.is_open and time.monotonic() < since + MAX_IDLE_SECONDS:
                try:
                    return await self._exchange(channel, request)
                except NoAnswer:
                    if channel.has_timed_out:
                        raise
                    break  # the node may have closed this connection just now
            channel.close()
        return await self._exchange(await self._open(), request)

    def close(self) -> None:
        """Closes the idle connections now, and the others after their requests."""
        self._is_closed = True
        while self._idle:
            self._idle.pop()[1].close()

    async def _exchange(self, channel: _Channel, request: Request) -> Response:
        try:
            return Response(await channel.exchange(request, self._headers), channel, self._release)
        except BaseException:
            channel.close()
            raise

    def _release(self, channel: _Channel) -> None:
        if not self._is_closed and channel.start_next():
            self._idle.append((time.monotonic(), channel))
        else:
            channel.close()

    async def _open(self) -> _Channel:
        try:
            channel = await self._connect()
        except (OSError, asyncio.TimeoutError) as error:
            raise NoAnswer(_cause(error)) from None
        try:
            self._check(channel)
        except BaseException:
            channel.close()
            raise
        return channel

    def _check(self, channel: _Channel) -> None:
        if not self.address.is_https:
            if not self._accepts_listener(self.address):
                raise NoAnswer("a program of another OS user answers there")
            return
        from .roster import is_member  # its libraries take time to load, and a local cluster needs none of them

        if self._token is None:
            raise NoAnswer("https needs a token")
        certificate = channel.certificate()
        if certificate is None or not is_member(self._token.cluster, certificate):
            raise NoAnswer(f"this server does not belong to cluster {self._token.cluster.hex()[:8]} of the token")

    async def _connect(self) -> _Channel:
        """Tries the IP addresses of the host, one after the other."""
        loop = asyncio.get_running_loop()
        tls: dict[str, Any] = {}
        if self.address.is_https:
            tls = {"ssl": _tls_context(), "server_hostname": "", "ssl_handshake_timeout": CONNECT_TIMEOUT}
        if self._ssh_socket is not None:
            tls["ssl_handshake_timeout"] = SSH_CONNECT_TIMEOUT
            return (await loop.create_unix_connection(_Channel, self._ssh_socket, **tls))[1]
        host, port = self.address.host, self.address.port
        try:
            found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)
        except socket.gaierror:
            found = await in_thread(socket.getaddrinfo, host, port, 0, socket.SOCK_STREAM)
        failure: Exception = OSError("the name has no address")
        for *_, place in found:
            try:
                connecting = loop.create_connection(_Channel, str(place[0]), port, **tls)
                return (await asyncio.wait_for(connecting, CONNECT_TIMEOUT * (2 if tls else 1)))[1]
            except (OSError, asyncio.TimeoutError) as error:
                failure = error
        raise failure


@functools.cache
def _tls_context() -> ssl.SSLContext:
    """Returns settings that ask no certificate authority, because `Endpoint._check` judges the certificate.

    The handshake still fails if the server lacks the private key of its certificate.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


def _cause(error: Exception) -> str:
    if isinstance(error, (asyncio.TimeoutError, TimeoutError)):
        return "no answer in time"
    if isinstance(error, ssl.SSLError):
        if error.reason in ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE"):
            return "it does not use https; for a node with --insecure, write http://HOST:PORT"
        return f"TLS has failed: {(error.reason or str(error)).replace('_', ' ').lower()}"
    if isinstance(error, ConnectionRefusedError):
        return "connection refused"
    return str(error) or "the connection was closed"


class _Channel(asyncio.Protocol):
    """One connection, which carries one request at a time."""

    def __init__(self) -> None:
        self.is_open = True
        self.has_timed_out = False
        self._parser = h11.Connection(h11.CLIENT)
        self._timeout: float = CONNECT_TIMEOUT
        self._news: asyncio.Future[None] | None = None
        self._may_write = True
        self._unread_bytes = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        if not self.is_open or self._parser.our_state is h11.IDLE:
            self.close()  # no request has asked for these bytes
            return
        self._parser.receive_data(data)
        self._unread_bytes += len(data)
        if self._unread_bytes > PART_BYTES:
            self._transport.pause_reading()
        self._wake()

    def eof_received(self) -> None:
        self._parser.receive_data(b"")  # ends an answer that has no length
        self.connection_lost(None)

    def connection_lost(self, exc: Exception | None) -> None:
        self.is_open = False
        self._wake()

    def pause_writing(self) -> None:
        self._may_write = False

    def resume_writing(self) -> None:
        self._may_write = True
        self._wake()

    def certificate(self) -> bytes | None:
        tls: ssl.SSLObject | None = self._transport.get_extra_info("ssl_object")
        return tls.getpeercert(binary_form=True) if tls else None

    def close(self) -> None:
        if self.is_open:
            self.is_open = False
            self._transport.abort()

    def start_next(self) -> bool:
        """Prepares for another request. Returns whether that is possible."""
        is_done = self._parser.our_state is h11.DONE and self._parser.their_state is h11.DONE
        if not self.is_open or not is_done or self._parser.trailing_data[0]:
            return False
        self._parser.start_next_cycle()
        self._resume_reading()
        return True

    async def exchange(self, request: Request, headers: list[tuple[str, str]]) -> int:
        """Sends a request, and returns the status of the answer."""
        self._timeout, self._unread_bytes = request.timeout, 0
        content = memoryview(request.content)
        length = [("Content-Length", str(len(content)))] if request.method != "GET" else []
        head = h11.Request(
            method=request.method, target=request.target, headers=[*headers, *length, *request.headers.items()]
        )
        unsent = self._parser.send(head) or b""
        for offset in range(0, len(content), PART_BYTES):
            while not self._may_write and not self._unread_bytes:
                await self._wait()
            if self._unread_bytes or not self.is_open:
                break  # the node refuses the request without reading all of it
            part = h11.Data(bytes(content[offset : offset + PART_BYTES]))
            self._transport.write(unsent + (self._parser.send(part) or b""))
            unsent = b""
        else:
            self._parser.send(h11.EndOfMessage())
            if unsent and self.is_open:
                self._transport.write(unsent)
        while not isinstance(event := await self.receive(), h11.Response):
            pass
        node_clock.handle_answer(event.headers)
        return event.status_code

    async def receive(self) -> object:
        """Returns the next event of h11."""
        while True:
            try:
                event = self._parser.next_event()
            except h11.RemoteProtocolError:
                event = h11.PAUSED
            if event is h11.PAUSED or isinstance(event, h11.ConnectionClosed):
                raise NoAnswer("the answer is not HTTP" if self.is_open else "the connection was closed")
            if event is not h11.NEED_DATA:
                return event
            self._resume_reading()
            await self._wait()

    def _resume_reading(self) -> None:
        if self._unread_bytes > PART_BYTES and self.is_open:
            self._transport.resume_reading()
        self._unread_bytes = 0

    async def _wait(self) -> None:
        """Waits until bytes have arrived or left."""
        if not self.is_open:
            raise NoAnswer("no answer in time" if self.has_timed_out else "the connection was closed")
        loop = asyncio.get_running_loop()
        self._news = loop.create_future()
        timer = loop.call_later(self._timeout, self._time_out)
        try:
            await self._news
        finally:
            timer.cancel()

    def _time_out(self) -> None:
        # If the program has blocked the loop, the answer can arrive in the same round as the end of the time.
        if self._news is not None and not self._news.done():
            self.has_timed_out = True
            self.close()
            self._wake()

    def _wake(self) -> None:
        if self._news is not None and not self._news.done():
            self._news.set_result(None)

"""A TCP relay on loopback, with which a test takes the network from clients while their node runs on."""

import asyncio
import contextlib

from flockrun.background import run


class Relay:
    def __init__(self, target: str) -> None:
        self._host, _, self._port = target.rpartition(":")
        self._writers: list[asyncio.StreamWriter] = []
        self._is_online = True
        self._server = run(asyncio.start_server(self._serve, "127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._server.sockets[0].getsockname()[1]}"
        self.sent = bytearray()

    def cut(self) -> None:
        async def abort() -> None:
            self._is_online = False
            while self._writers:
                self._writers.pop().transport.abort()

        run(abort())

    def heal(self) -> None:
        self._is_online = True

    def close(self) -> None:
        self.cut()
        self._server.get_loop().call_soon_threadsafe(self._server.close)

    async def _serve(self, requests: asyncio.StreamReader, client: asyncio.StreamWriter) -> None:
        responses, node = await asyncio.open_connection(self._host, self._port)
        self._writers += [client, node]
        await asyncio.gather(self._copy(requests, node, self.sent), self._copy(responses, client, bytearray()))

    async def _copy(self, source: asyncio.StreamReader, sink: asyncio.StreamWriter, copied: bytearray) -> None:
        with contextlib.closing(sink), contextlib.suppress(OSError):
            while self._is_online and (part := await source.read(1 << 16)):
                copied += part
                sink.write(part)
                await sink.drain()

"""Lets servers answer badly, late or not at all."""

import asyncio
import contextlib
from collections.abc import AsyncIterator

import pytest

from flockrun import AsyncClient, ClusterUnreachable, FlockworkError

WHOLE = b'HTTP/1.1 200 OK\r\nContent-Length: 13\r\n\r\n{"nodes": []}'
BUSY = b'HTTP/1.1 503 No\r\nContent-Length: 32\r\n\r\n{"error": {"message": "starts"}}'
SILENCE, END = b"", None


@contextlib.asynccontextmanager
async def serve(*connections: list[bytes | None]) -> AsyncIterator[str]:
    """Each list has the answers on one connection. All of them must be used. The server closes after the last one."""
    unused = [list(answers) for answers in connections]
    waiting = list(unused)

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        answers = waiting.pop(0)
        with contextlib.closing(writer):
            while answers:
                await reader.readuntil(b"\r\n\r\n")
                content = answers.pop(0)
                if content == SILENCE:
                    await reader.read()
                writer.write(content or b"")

    with contextlib.closing(await asyncio.start_server(answer, "127.0.0.1", 0)) as server:
        yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
    assert not any(unused)


@pytest.mark.parametrize("broken", [END, WHOLE[:10], WHOLE[:-1], b"SSH-2.0-OpenSSH\r\n\r\n", BUSY])
@pytest.mark.quick
def test_next_node_answers_after_a_broken_answer_and_is_asked_first_afterwards(broken: bytes | None) -> None:
    async def ask() -> None:
        async with serve([broken]) as first, serve([WHOLE] * 3) as second, AsyncClient([first, second]) as client:
            assert [await client.nodes() for _ in range(3)] == [[], [], []]

    asyncio.run(ask())


@pytest.mark.parametrize(
    "connections",
    [
        pytest.param([[WHOLE], [WHOLE]], id="closed while idle"),
        pytest.param([[WHOLE, END], [WHOLE]], id="closed at the next request"),
        pytest.param([[BUSY, WHOLE, WHOLE]], id="not ready at first"),
        pytest.param([[b'HTTP/1.0 200 OK\r\n\r\n{"nodes": []}'], [WHOLE]], id="answer without a length"),
        pytest.param([[WHOLE + WHOLE.replace(b"[]", b"42")], [WHOLE]], id="answer that no request has asked for"),
    ],
)
@pytest.mark.quick
def test_single_node_answers_twice(connections: list[list[bytes | None]], monkeypatch) -> None:
    monkeypatch.setattr("flockrun.client.RETRY_TIMEOUT", 0)

    async def ask() -> None:
        async with serve(*connections) as address, AsyncClient(address) as client:
            assert [await client.nodes(), await client.nodes()] == [[], []]

    asyncio.run(ask())


@pytest.mark.quick
def test_silence_and_other_programs_are_named() -> None:
    async def ask() -> None:
        async with serve([SILENCE], [WHOLE.replace(b"{", b"<")]) as address, AsyncClient(address) as client:
            with pytest.raises(ClusterUnreachable, match="no answer in time"):
                await client._request("GET", "/", timeout=0.1)
            with pytest.raises(FlockworkError, match="not JSON"):
                await client.nodes()

    asyncio.run(ask())

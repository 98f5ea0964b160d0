"""`Relay` gives one client two addresses: that of a current node, where one request breaks, and that of a lagging node.

Each connection carries one request. Polls do not count as requests when they repeat, because their number is a matter
of time.
"""

import contextlib
import enum
import http.client
import socket
import threading
import time
from http.server import BaseHTTPRequestHandler

HOP_HEADERS = {"connection", "transfer-encoding", "content-length", "host"}


class Fault(enum.Enum):
    LOST_ANSWER = "lost-answer"  # the node has carried out the request
    HALF_ANSWER = "half-answer"
    OUTAGE = "outage"  # all requests break, until the lagging node has got this one
    LONG_OUTAGE = "long-outage"  # all requests break, until the client has given up


class Relay:
    def __init__(self, current: str, lagging: str, fault: Fault | None, number: int) -> None:
        self.fault = fault
        self.number = number
        self.requests: list[str] = []
        self.lagging_answers: list[str] = []
        self.broken_at: float | None = None
        # A client also changes the node by itself, if the current one cannot answer during the cut.
        self.changed_node_at: float | None = None
        # Whether the tasks cannot end yet, so that each repeated read is a poll.
        self.expects_polls = True
        self._timed_out: set[str] = set()
        self._is_down = False
        self._lock = threading.Lock()
        self._listeners = [socket.create_server(("127.0.0.1", 0)) for _ in range(2)]
        self.addresses = ",".join(f"127.0.0.1:{listener.getsockname()[1]}" for listener in self._listeners)
        for listener, node in zip(self._listeners, [current, lagging], strict=True):
            threading.Thread(target=self._accept, args=(listener, node, node == lagging), daemon=True).start()

    def end_outage(self) -> None:
        self._is_down = False

    def close(self) -> None:
        for listener in self._listeners:
            listener.shutdown(socket.SHUT_RDWR)
            listener.close()

    def _accept(self, listener: socket.socket, node: str, is_lagging: bool) -> None:
        forward = self._forward

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                with contextlib.closing(http.client.HTTPConnection(node)) as connection:
                    forward(self, connection, is_lagging)

            do_POST = do_DELETE = do_GET

        def serve(client: socket.socket, address: tuple[str, int]) -> None:
            with client, contextlib.suppress(OSError, http.client.HTTPException):
                Handler(client, address, None)

        with contextlib.suppress(OSError):
            while True:
                threading.Thread(target=serve, args=listener.accept(), daemon=True).start()

    def _count(self, request: str) -> Fault | None:
        """Returns the fault of a request to the current node."""
        with self._lock:
            if self._is_down:
                return self.fault
            is_poll = self.expects_polls and request.startswith("GET") and request in self.requests
            if is_poll or request in self._timed_out or request == "GET /livez":
                self._timed_out.discard(request)
                return None
            self.requests.append(request)
            if len(self.requests) != self.number:
                return None
            self.broken_at = time.monotonic()
            self._is_down = self.fault in (Fault.OUTAGE, Fault.LONG_OUTAGE)
            return self.fault

    def _forward(self, client: BaseHTTPRequestHandler, node: http.client.HTTPConnection, is_lagging: bool) -> None:
        request = f"{client.command} {client.path.partition('?timeout=')[0]}"
        body = read_body(client)
        fault = None if is_lagging else self._count(request)
        if fault in (Fault.OUTAGE, Fault.LONG_OUTAGE):
            return
        if is_lagging:
            self.changed_node_at = self.changed_node_at or time.monotonic()
        if is_lagging and self._is_down and self.fault is Fault.OUTAGE and request == self.requests[-1]:
            self.end_outage()
        headers = {name: value for name, value in client.headers.items() if name.lower() not in HOP_HEADERS}
        node.request(client.command, client.path, body or None, headers)
        answer = node.getresponse()
        if is_lagging:
            self.lagging_answers.append(f"{answer.status} {request}")
        if fault is Fault.LOST_ANSWER:
            return
        head = [f"HTTP/1.1 {answer.status} {answer.reason}", "Connection: close", "Transfer-Encoding: chunked"]
        head += [f"{name}: {value}" for name, value in answer.getheaders() if name.lower() not in HOP_HEADERS]
        client.wfile.write("\r\n".join([*head, "", ""]).encode())
        while part := answer.read1(1 << 16):
            if b'"timed_out":true' in part:
                self._timed_out.add(request)
            chunk = b"%x\r\n%b\r\n" % (len(part), part)
            if fault is Fault.HALF_ANSWER:
                client.wfile.write(chunk[: len(chunk) // 2])
                return
            client.wfile.write(chunk)
        if not answer.length:
            client.wfile.write(b"0\r\n\r\n")


def read_body(client: BaseHTTPRequestHandler) -> bytes:
    if "Transfer-Encoding" not in client.headers:
        return client.rfile.read(int(client.headers.get("Content-Length", 0)))
    body = b""
    while size := int(client.rfile.readline() or b"0", 16):
        body += client.rfile.read(size + 2)[:-2]
    client.rfile.readline()
    return body

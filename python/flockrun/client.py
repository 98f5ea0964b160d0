"""Clients of the HTTP interface of a cluster: `AsyncClient`, and `Client` for programs without asyncio.

- `Client` runs the coroutines of `AsyncClient` in a background thread.
- Any node answers for the whole cluster. A request goes to the node that answered last, and then to the others.
- Every request here may be sent twice: submits have idempotency keys. So a lost answer is no error.
- The program `flockwork` says which nodes, token and certificates to use. So this package follows its settings.
- Without a token, the client keeps to the OS users whose programs listened at its first answer.
"""

from __future__ import annotations

import asyncio
import base64
import functools
import html
import json
import os
import ssl
import subprocess
import time
import uuid
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import httpx

from .background import iterate, run
from .errors import ClusterUnreachable, FlockworkError, JobFailed
from .listeners import user_of_listener
from .program import find_program
from .types import Attempt, Node, SpecArgs, State, Stream

if TYPE_CHECKING:
    from typing_extensions import Self, Unpack

# How long one request waits for the end of a job, in seconds. A node that no longer answers is noticed after this time.
LONG_POLL = 10
# How long a request is repeated if no node answers, in seconds. It counts after the first answer of a node.
RETRY_TIMEOUT = 60


class JobInfo:
    """A job, as the last answer about it described it."""

    def __init__(self, client: AsyncClient, answer: Mapping[str, Any]) -> None:
        self._client = client
        self._answer = answer

    @property
    def id(self) -> str:
        return str(self._answer["id"])

    @property
    def name(self) -> str | None:
        return self._answer.get("name")

    @property
    def state(self) -> State:
        state: State = self._answer["state"]
        return state

    @property
    def reason(self) -> str:
        """Why the job is in this state. Empty after a submit, until `wait` or `Client.job` has asked for it."""
        return str(self._answer.get("reason", ""))

    @property
    def exit_code(self) -> int | None:
        return self._answer.get("exit_code")

    @property
    def attempts(self) -> list[Attempt]:
        return list(self._answer.get("attempts", []))

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.id[:12]} {self.state}>"

    def _repr_html_(self) -> str:
        """Shows the job as a table in a notebook."""
        node = self.attempts[-1]["node_name"] if self.attempts else ""
        rows = {"job": self.id[:12], "name": self.name or "", "state": self.state, "reason": self.reason, "node": node}
        cells = (f"<tr><th>{name}</th><td>{html.escape(value)}</td></tr>" for name, value in rows.items() if value)
        return f"<table>{''.join(cells)}</table>"


class AsyncJob(JobInfo):
    """A job, for programs with asyncio."""

    async def wait(self, timeout: float | None = None) -> Self:
        """Waits for the end of the job. Raises `TimeoutError` after `timeout` seconds."""
        deadline = None if timeout is None else time.monotonic() + timeout
        while True:
            left = LONG_POLL if deadline is None else max(0, min(LONG_POLL, deadline - time.monotonic()))
            self._answer = await self._client._read("GET", f"/v1/jobs/{self.id}/wait", params={"timeout": f"{left}"})
            if self.state not in ("pending", "running"):
                return self
            if deadline is not None and time.monotonic() >= deadline:
                raise TimeoutError(f"job {self.id[:12]} is {self.state} after {timeout} s: {self.reason}")

    async def logs(self, *, follow: bool = False, stream: Stream | None = None) -> AsyncIterator[str]:
        """Returns the lines of the output. With `follow`, waits for new ones until the job has ended."""
        partial = {"stdout": "", "stderr": ""}
        async for source, text in self._client._output(self.id, follow, stream):
            *lines, partial[source] = (partial[source] + text).split("\n")
            for line in lines:
                yield line + "\n"
        for rest in filter(None, partial.values()):
            yield rest

    async def result(self) -> bytes:
        """Returns what the job wrote to the file in `FLOCKWORK_RESULT_FILE`."""
        return (await self._client._request("GET", f"/v1/jobs/{self.id}/result")).content

    async def cancel(self, reason: str = "") -> None:
        params = {"reason": reason} if reason else {}
        self._answer = await self._client._read("DELETE", f"/v1/jobs/{self.id}", params=params)

    async def retry(self) -> AsyncJob:
        """Submits the ended job again, as a new one."""
        answer = await self._client._read("POST", f"/v1/jobs/{self.id}/retry", headers=_random_key())
        return AsyncJob(self._client, answer)


class Job(JobInfo):
    """A job."""

    def _async(self) -> AsyncJob:
        return AsyncJob(self._client, self._answer)

    def wait(self, timeout: float | None = None) -> Self:
        """Waits for the end of the job. Raises `TimeoutError` after `timeout` seconds."""
        self._answer = run(self._async().wait(timeout))._answer
        return self

    def logs(self, *, follow: bool = False, stream: Stream | None = None) -> Iterator[str]:
        """Returns the lines of the output. With `follow`, waits for new ones until the job has ended."""
        return iterate(self._async().logs(follow=follow, stream=stream))

    def result(self) -> bytes:
        """Returns what the job wrote to the file in `FLOCKWORK_RESULT_FILE`."""
        return run(self._async().result())

    def cancel(self, reason: str = "") -> None:
        job = self._async()
        run(job.cancel(reason))
        self._answer = job._answer

    def retry(self) -> Job:
        """Submits the ended job again, as a new one."""
        return Job(self._client, run(self._async().retry())._answer)


@dataclass(frozen=True)
class CompletedJob:
    """A job that has ended, and its output."""

    id: str
    exit_code: int | None
    stdout: str
    stderr: str


class AsyncClient:
    """A client of a cluster, for programs with asyncio.

    `addr` is the address of a node, or several. By default, the client uses the nodes and the token that the command
    line uses: those of FLOCKWORK_ADDR and FLOCKWORK_TOKEN, of the settings file, of `flockwork login`, or of this
    machine.
    """

    def __init__(self, addr: str | Sequence[str] | None = None, *, token: str | None = None) -> None:
        self._addr = addr if addr is None or isinstance(addr, str) else ",".join(addr)
        self._token = token
        self._loop: asyncio.AbstractEventLoop | None = None
        self._connection: _Connection | None = None
        self._retry_timeout = 0
        self._node_users: set[int | None] | None = None

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        if self._connection is not None and self._loop is asyncio.get_running_loop():
            await self._connection.http.aclose()
        self._connection = None

    async def submit(self, command: Sequence[str], **spec: Unpack[SpecArgs]) -> AsyncJob:
        """Submits a job. It starts in the current directory, if its node has that directory."""
        answer = await self._read("POST", "/v1/jobs", json=_body(command, spec), headers=_random_key())
        return AsyncJob(self, {"name": spec.get("name"), **answer})

    async def run(self, command: Sequence[str], *, check: bool = True, **spec: Unpack[SpecArgs]) -> CompletedJob:
        """Submits a job, and waits for its end. Raises `JobFailed` if it fails, unless `check` is false."""
        job = await (await self.submit(command, **spec)).wait()
        output = {"stdout": "", "stderr": ""}
        if job.attempts:
            async for source, text in self._output(job.id):
                output[source] += text
        if check and job.state != "succeeded":
            raise JobFailed(job, output["stderr"])
        return CompletedJob(job.id, job.exit_code, **output)

    async def job(self, id: str) -> AsyncJob:
        """Returns the job with this id, or the beginning of an id."""
        return AsyncJob(self, await self._read("GET", f"/v1/jobs/{id}"))

    async def jobs(self, *, state: State | None = None, name: str | None = None) -> AsyncIterator[AsyncJob]:
        """Returns all jobs, newest first. `name` may contain `*` and `?`."""
        params = {key: value for key, value in {"state": state, "name": name}.items() if value is not None}
        while True:
            page = await self._read("GET", "/v1/jobs", params=params)
            for job in page["jobs"]:
                yield AsyncJob(self, job)
            if not page.get("next_cursor"):
                return
            params["cursor"] = page["next_cursor"]

    async def nodes(self) -> list[Node]:
        nodes: list[Node] = (await self._read("GET", "/v1/nodes"))["nodes"]
        return nodes

    async def _store(self, content: bytes) -> Mapping[str, Any]:
        """Stores a file, and returns its entry for the field `files_in` of a spec."""
        headers = {"Content-Type": "application/octet-stream"}
        timeout = httpx.Timeout(3600, connect=3)
        stored: Mapping[str, Any] = await self._read(
            "POST", "/v1/files", content=content, headers=headers, timeout=timeout
        )
        return stored

    async def _output(
        self, job: str, follow: bool = False, stream: Stream | None = None
    ) -> AsyncIterator[tuple[Stream, str]]:
        """Returns the parts of the output. Goes on at another node if the connection breaks."""
        params = {"follow": str(follow).lower(), **({"stream": stream} if stream else {})}
        shown: dict[tuple[int, Stream], int] = {}
        missing: dict[int, str] = {}
        errors = 0
        while True:
            headers = {"Accept": "application/x-ndjson"}
            response = await self._request("GET", f"/v1/jobs/{job}/logs", stream=True, params=params, headers=headers)
            try:
                async for line in response.aiter_lines():
                    part = json.loads(line)
                    if "error" in part:
                        errors += 1
                        if errors < 4:  # a node that shuts down says so, and another one goes on
                            await asyncio.sleep(0.25)
                            break
                        raise FlockworkError(f"some output of job {job[:12]} is missing: {part['error']['message']}")
                    if "end" in part:
                        # If the output of a lost attempt is missing, that of the next attempt replaces it.
                        last = max([*missing, *(attempt for attempt, _ in shown)], default=0)
                        if last in missing:
                            raise FlockworkError(f"some output of job {job[:12]} is missing: {missing[last]}")
                        return
                    if "missing" in part:
                        missing[part["attempt"]] = part["missing"]
                        continue
                    content = base64.b64decode(part["base64"]) if "base64" in part else part["text"].encode()
                    place = part["attempt"], part["stream"]
                    new = content[max(0, shown.get(place, 0) - part["offset"]) :]
                    shown[place] = part["offset"] + len(content)
                    yield part["stream"], new.decode(errors="replace")
            except httpx.TransportError:
                continue
            finally:
                await response.aclose()

    async def _read(self, method: str, path: str, **options: Any) -> Any:
        return (await self._request(method, path, **options)).json()

    async def _request(self, method: str, path: str, *, stream: bool = False, **options: Any) -> httpx.Response:
        """Sends a request until a node answers. Raises the error in the answer."""
        begun, delay = time.monotonic(), 0.1
        connection = None
        while True:
            try:
                connection = await self._connect(connection)
                response = await connection.send(method, path, stream, options)
                break
            except ClusterUnreachable:
                if time.monotonic() - begun + delay > self._retry_timeout:
                    raise
            await asyncio.sleep(delay)
            delay = min(2 * delay, 2)
        self._retry_timeout, self._node_users = RETRY_TIMEOUT, connection.node_users
        if response.is_error:
            raise FlockworkError(await _message(response))
        return response

    async def _connect(self, failed: _Connection | None) -> _Connection:
        """Returns the connection to the cluster. Replaces `failed`, because the cluster may have other nodes now."""
        loop = asyncio.get_running_loop()
        if self._loop is not loop:
            self._loop, self._lock, self._connection = loop, asyncio.Lock(), None
        async with self._lock:
            if self._connection is None or self._connection is failed:
                self._connection = await asyncio.to_thread(_Connection, self._addr, self._token, self._node_users)
            return self._connection


class _Connection:
    """The nodes of a cluster, as the program `flockwork` finds them."""

    def __init__(self, addr: str | None, token: str | None, node_users: set[int | None] | None) -> None:
        command = [find_program(), *(["--addr", addr] if addr else []), "client-config"]
        environment = os.environ | ({"FLOCKWORK_TOKEN": token} if token else {})
        answer = subprocess.run(command, env=environment, capture_output=True, text=True)
        if answer.returncode != 0:
            kind = ClusterUnreachable if answer.returncode == 5 else FlockworkError
            raise kind(answer.stderr.strip().removeprefix("error: "))
        config = json.loads(answer.stdout)
        # Each node has a certificate of its own, and its name does not matter.
        certificates = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        certificates.check_hostname = False
        for certificate in config["certificates"]:
            certificates.load_verify_locations(cadata=base64.b64decode(certificate))
        self.addresses: list[str] = config["addresses"]
        self.token = config["token"]
        self.node_users = node_users or {0, os.geteuid(), *map(user_of_listener, self.addresses)}
        self.http = httpx.AsyncClient(
            verify=certificates,
            trust_env=False,  # proxies are for the web, not for this cluster
            timeout=httpx.Timeout(2 * LONG_POLL, connect=3, pool=None),
            limits=httpx.Limits(max_connections=None),
        )

    async def send(self, method: str, path: str, stream: bool, options: Mapping[str, Any]) -> httpx.Response:
        """Sends a request to one node after the other, until one answers."""
        failures = []
        for address in list(self.addresses):
            request = self.http.build_request(method, address + path, **options)
            if address.startswith("https://"):
                request.headers["Authorization"] = f"Bearer {self.token}"
            else:
                request.extensions["trace"] = functools.partial(self._check_listener, address)
            try:
                response = await self.http.send(request, stream=stream)
            except httpx.TransportError as error:
                failures.append(f"{address} ({error or type(error).__name__})")
                continue
            if response.status_code in (429, 503):
                failures.append(f"{address} ({await _message(response)})")
                continue
            self.addresses.sort(key=lambda other: other != address)  # the next request begins with this node
            return response
        raise ClusterUnreachable(f"no node answers: {'; '.join(failures)}\nhint: `flockwork up` starts a cluster")

    async def _check_listener(self, address: str, event: str, details: Mapping[str, Any]) -> None:
        """Closes a new connection before its first request, if another OS user has taken the port."""
        if event == "connection.connect_tcp.complete" and user_of_listener(address) not in self.node_users:
            await details["return_value"].aclose()
            raise httpx.ConnectError("a program of another OS user answers there")


class Client:
    """A client of a cluster. `AsyncClient` explains the parameters."""

    def __init__(self, addr: str | Sequence[str] | None = None, *, token: str | None = None) -> None:
        self._async = AsyncClient(addr, token=token)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        run(self._async.close())

    def submit(self, command: Sequence[str], **spec: Unpack[SpecArgs]) -> Job:
        """Submits a job. It starts in the current directory, if its node has that directory."""
        return Job(self._async, run(self._async.submit(command, **spec))._answer)

    def run(self, command: Sequence[str], *, check: bool = True, **spec: Unpack[SpecArgs]) -> CompletedJob:
        """Submits a job, and waits for its end. Raises `JobFailed` if it fails, unless `check` is false."""
        return run(self._async.run(command, check=check, **spec))

    def job(self, id: str) -> Job:
        """Returns the job with this id, or the beginning of an id."""
        return Job(self._async, run(self._async.job(id))._answer)

    def jobs(self, *, state: State | None = None, name: str | None = None) -> Iterator[Job]:
        """Returns all jobs, newest first. `name` may contain `*` and `?`."""
        return (Job(self._async, job._answer) for job in iterate(self._async.jobs(state=state, name=name)))

    def nodes(self) -> list[Node]:
        return run(self._async.nodes())


def _body(command: Sequence[str], spec: SpecArgs) -> dict[str, Any]:
    """Returns the spec in the form of the HTTP interface, with the directory and the `PATH` of this process."""
    if isinstance(command, str):
        raise TypeError(f"command must be a list, for example {command.split()}")
    body: dict[str, Any] = {"command": list(command), **spec}
    if isinstance(body.get("stdin"), bytes):
        body["stdin"] = {"base64": base64.b64encode(body["stdin"]).decode()}
    if "image" in body:
        body.setdefault("driver", "container")
    if body.get("driver", "process") == "process":
        names = "PATH", "VIRTUAL_ENV", "CONDA_PREFIX"
        body.setdefault("submitter_env", {name: os.environ[name] for name in names if os.environ.get(name)})
        if "cwd" in body:
            body["cwd"] = os.path.abspath(body["cwd"])
        elif not body.keys() & {"files_in", "files_from"} and not _is_in_job_directory():
            body |= {"cwd": os.getcwd(), "cwd_optional": True}
    return body


def _is_in_job_directory() -> bool:
    """Whether this process is a job, in the directory that its node removes afterwards."""
    return os.getcwd().startswith(os.environ.get("FLOCKWORK_TMPDIR", "-"))


def _random_key() -> dict[str, str]:
    """Returns the header with which a repeated request creates no second job."""
    return {"Idempotency-Key": f"python-{uuid.uuid4().hex}"}


async def _message(response: httpx.Response) -> str:
    """Returns the error of an answer as text."""
    try:
        await response.aread()
        error = response.json()["error"]
        return f"{error['message']}\nhint: {error['hint']}" if error.get("hint") else str(error["message"])
    except (httpx.TransportError, ValueError, KeyError):
        return f"the node answered {response.status_code}"

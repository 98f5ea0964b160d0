"""Clients of the HTTP interface of a cluster: `AsyncClient`, and `Client` for programs without asyncio.

- `Client` runs the coroutines of `AsyncClient` in a background thread.
- Every request here may be sent twice: submits have idempotency keys. So a lost answer is no error.
- Reads are monotonic: each request says what the client has `seen`, and a node that knows less refuses it.
- `settings` finds the nodes and the token, `connection` chooses a node, and `transport` checks it.
"""

from __future__ import annotations

import asyncio
import base64
import codecs
import dataclasses
import functools
import html
import math
import os
import stat
import subprocess
import time
import uuid
from collections.abc import AsyncIterator, Iterable, Iterator, Mapping, Sequence
from contextlib import aclosing, suppress
from contextvars import ContextVar
from datetime import timedelta
from json import dumps, loads
from pathlib import Path
from subprocess import CompletedProcess
from typing import TYPE_CHECKING, Any, cast
from urllib.parse import quote, urlencode

from . import current_dir, downloads, leases, project_upload, system
from .background import in_thread, iterate, run
from .connection import Behind, Busy, Connection, message_of
from .directories import store_directory
from .errors import ClusterUnreachable, FlockworkError, JobFailed
from .notices import Notices
from .one_run import OneRun
from .outage import Outage
from .program import installed_program, run_program
from .project import PROJECT, Project, mode_of, plain_path
from .seen import Seen
from .settings import has_own_token, named_addresses, read_settings, store_token, stored_token
from .tokens import Token
from .transport import Content, NoAnswer, Request, Response
from .types import Attempt, Node, RetryArgs, SpecArgs, State, StoredFile, Stream, check_keywords
from .uploads import Source, Uploader

if TYPE_CHECKING:
    from typing_extensions import Self, Unpack

Directory = str | os.PathLike[str]
Period = str | float | timedelta

# How long a node may take to store live files or to copy checkpoints, in seconds.
STORING_TIMEOUT = 3600

CHECK_CWD_HEADER = "Flockwork-Check-Cwd"
SPEC_KEYWORDS = {*SpecArgs.__annotations__, "project", "steps", "cwd_origin", "avoided_nodes"}

# How long one request waits for the end of a job, in seconds. A node that no longer answers is noticed after this time.
LONG_POLL = 10
# How long a request is repeated if no node answers, in seconds. It counts after the first answer of a node.
RETRY_TIMEOUT = 60
# How long the first request is repeated if a node is busy or not ready, in seconds.
BUSY_RETRY_TIMEOUT = 10
# After how many seconds without an answer the user hears that futures wait on.
OUTAGE_NOTICE_AFTER = BUSY_RETRY_TIMEOUT
# The part of a time limit in which a node may wait for slow replicas. The rest is for its answer.
REPLICA_WAIT_SHARE = 0.75
# A node refuses a larger body unread and closes the connection, so its answer could be lost.
MAX_JSON_BYTES = 16 << 20
# The exit code of `flockwork run` for a success whose result is not whole.
INCOMPLETE_EXIT_CODE = 125

# Whether the requests of the current task have no `RETRY_TIMEOUT`.
_outlasts_outages = ContextVar("outlasts_outages", default=False)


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
    def incomplete(self) -> bool:
        """Whether the job has succeeded, but its result is not whole. `flockwork wait` then exits with 125."""
        return bool(self._answer.get("incomplete"))

    @property
    def user(self) -> str | None:
        """The name of the token with which the job was submitted, if it had one."""
        user: str | None = self._answer["spec"].get("submitted_by")
        return user

    @property
    def kept_until(self) -> str | None:
        """The time after which the job and its files are deleted, once that is known."""
        return self._answer.get("kept_until")

    @property
    def attempts(self) -> list[Attempt]:
        return list(self._answer.get("attempts", []))

    @property
    def _counted(self) -> Any:
        """The attempt that stands for the job. It must have one. After a network partition, that may not be the newest."""
        return next((attempt for attempt in self.attempts if attempt.get("counts")), self.attempts[-1])

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.id[:12]} {self.state}>"

    def _repr_html_(self) -> str:
        """Shows the job as a table in a notebook."""
        node = self._counted["node_name"] if self.attempts else ""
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
            route, params = f"/v1/jobs/{self.id}/wait", {"timeout": f"{left}"}
            try:
                self._answer = await self._client._read("GET", route, params=params, is_long_poll=True)
            except ClusterUnreachable as error:
                error.args = (f'{error}\nhint: the job is not affected: client.job("{self.id}").wait() waits again',)
                raise
            self._client._notices.handle_job(self._answer)
            if self.state not in ("pending", "running"):
                return self
            if deadline is not None and time.monotonic() >= deadline:
                raise TimeoutError(f"job {self.id[:12]} is {self.state} after {timeout} s: {self.reason}")

    async def logs(self, *, follow: bool = False, stream: Stream | None = None) -> AsyncIterator[str]:
        """Returns the lines of the output. With `follow`, waits for new ones until the job has ended.

        If the job starts again, the standard output that was already returned is skipped. If the new attempt prints
        something else there, `FlockworkError` follows the last line.
        """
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

    async def files(self, *, running: bool = False, checkpoint: bool = False, attempt: int | None = None) -> list[str]:
        """Returns the paths of the files that the job has left according to `files_out`.

        `running` selects them as they are now, and `attempt` those of one attempt. `checkpoint` selects the newest
        checkpoint instead, which has the path `checkpoint`.
        """
        return list(await self._listed_files(_selection(running, checkpoint, attempt)))

    async def read_file(
        self, path: str, *, running: bool = False, checkpoint: bool = False, attempt: int | None = None
    ) -> bytes:
        """Returns the content of one of these files."""
        path, params = plain_path(path), _selection(running, checkpoint, attempt)
        route = f"/v1/jobs/{self.id}/files/{quote(path, safe='')}"
        if running or checkpoint:
            file = (await self._listed_files(params)).get(path)
            if file is None:
                raise FlockworkError(f"the job has no file `{path}`")
            route, query = downloads.route_of(self.id, params, file)
            content = (await self._client._request("GET", route, params=query)).content
            return content[file["place"]["offset"] :][: file["size"]] if file.get("place") else content
        return (await self._client._request("GET", route, params=params)).content

    async def fetch(
        self,
        *paths: str | Iterable[str],
        to: Directory = ".",
        running: bool = False,
        checkpoint: bool = False,
        attempt: int | None = None,
    ) -> list[Path]:
        """Copies these files into a directory, like `flockwork fetch`, and returns their local paths.

        `paths` are names or patterns, or lists of them. By default, all files but hidden ones are copied.
        """
        names = downloads.names_of(paths)
        if paths and not names:
            return []
        return await downloads.fetch(self._client, self.id, names, Path(to), _selection(running, checkpoint, attempt))

    async def _listed_files(self, params: Mapping[str, int]) -> dict[str, dict[str, Any]]:
        return {file["path"]: file for file in (await self._client._file_list(self.id, params))["files"]}

    async def update(self, *, ttl: str | float) -> None:
        """Keeps the job and its files for at least `ttl` from now, such as "30days". The job may have ended."""
        self._answer = await self._client._read("POST", f"/v1/jobs/{self.id}/update", json={"ttl": ttl})

    async def cancel(self, reason: str = "") -> None:
        params = {"reason": reason} if reason else {}
        self._answer = await self._client._read("DELETE", f"/v1/jobs/{self.id}", params=params)

    async def retry(self, **changes: Unpack[RetryArgs]) -> AsyncJob:
        """Submits the ended job again, as a new one. With `resume=True`, it continues from the old checkpoint."""
        check_keywords("retry", changes, RetryArgs.__annotations__)
        if changes:
            options = {"json": {"jobs": [self.id], **changes}, "headers": _random_key(), "timeout": STORING_TIMEOUT}
            return AsyncJob(self._client, (await self._client._read("POST", "/v1/jobs/retry", **options))["jobs"][0])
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

    def files(self, *, running: bool = False, checkpoint: bool = False, attempt: int | None = None) -> list[str]:
        """Returns the paths of the files that the job has left according to `files_out`.

        `running` selects them as they are now, and `attempt` those of one attempt. `checkpoint` selects the newest
        checkpoint instead, which has the path `checkpoint`.
        """
        return run(self._async().files(running=running, checkpoint=checkpoint, attempt=attempt))

    def read_file(
        self, path: str, *, running: bool = False, checkpoint: bool = False, attempt: int | None = None
    ) -> bytes:
        """Returns the content of one of these files."""
        return run(self._async().read_file(path, running=running, checkpoint=checkpoint, attempt=attempt))

    def fetch(
        self,
        *paths: str | Iterable[str],
        to: Directory = ".",
        running: bool = False,
        checkpoint: bool = False,
        attempt: int | None = None,
    ) -> list[Path]:
        """Copies these files into a directory, like `flockwork fetch`, and returns their local paths.

        `paths` are names or patterns, or lists of them. By default, all files but hidden ones are copied.
        """
        return run(self._async().fetch(*paths, to=to, running=running, checkpoint=checkpoint, attempt=attempt))

    def update(self, *, ttl: str | float) -> None:
        """Keeps the job and its files for at least `ttl` from now, such as "30days". The job may have ended."""
        job = self._async()
        run(job.update(ttl=ttl))
        self._answer = job._answer

    def cancel(self, reason: str = "") -> None:
        job = self._async()
        run(job.cancel(reason))
        self._answer = job._answer

    def retry(self, **changes: Unpack[RetryArgs]) -> Job:
        """Submits the ended job again, as a new one. With `resume=True`, it continues from the old checkpoint."""
        return Job(self._client, run(self._async().retry(**changes))._answer)


@dataclasses.dataclass(frozen=True)
class CompletedJob:
    """A job that has ended, and its output."""

    id: str
    exit_code: int | None
    stdout: str
    stderr: str


class AsyncClient:
    """A client of a cluster, for programs with asyncio.

    `addr` is the address of a node, or several. By default, the client uses the nodes and the token that the command
    line uses: those of FLOCKWORK_ADDR and FLOCKWORK_TOKEN, of the settings file, of the last login, or of this
    machine.
    """

    def __init__(self, addr: str | Sequence[str] | None = None, *, token: str | None = None) -> None:
        self._addr = addr if addr is None or isinstance(addr, str) else ",".join(addr)
        self._token = token
        self._loop: asyncio.AbstractEventLoop | None = None
        self._connection: Connection | None = None
        self._is_connected = False
        self._retry_timeout = 0
        self._has_answer = False
        self._outage = Outage(RETRY_TIMEOUT)
        self._was_closed = False
        self._notices = Notices()
        self._seen = Seen()
        self._found_origin: object = None

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        if self._connection is not None and self._loop is asyncio.get_running_loop():
            self._connection.close()
        self._is_connected, self._was_closed = False, True

    @property
    def _is_in_use(self) -> bool:
        """Whether silence means an outage, and neither a wrong address nor the end of the cluster of `up`."""
        return self._has_answer and not self._was_closed

    def _outlast_outages(self) -> None:
        """Lets the requests of the current task, and of the tasks that it starts, wait until a node answers again."""
        _outlasts_outages.set(True)

    async def submit(
        self, command: Sequence[str], *, project: Directory | None = None, **spec: Unpack[SpecArgs]
    ) -> AsyncJob:
        """Submits a job. It starts in a copy of `project`, or else in the current directory, if its node has that."""
        if isinstance(command, str):
            raise TypeError(f"command must be a list, for example {command.split()}")
        check_keywords("submit", spec, SPEC_KEYWORDS)
        await self._store_data(spec, project)
        if project is not None:
            spec["files_in"] = await self._inputs_with(project, command, spec)
        headers = {} if spec.get("key") else _random_key()  # a job has only one key
        if spec.get("name"):
            headers["Flockwork-Os-User"] = system.os_user()
        with suppress(OSError):  # the directory may be gone
            directory = os.path.abspath(project or ".").encode(errors="replace").decode()
            headers["Flockwork-Submitted-From"] = dumps({"directory": directory})
        body = _body(command, spec)
        origin = body.pop("cwd_origin", None)
        if origin is None and "cwd" in body and "cwd" not in spec:
            origin = _origin_of(body)
        if origin is not None:
            headers["Flockwork-Cwd-Origin"] = dumps(origin)
            # The further jobs of an executor do without the time of the check.
            if origin.get("needed_for") and origin != self._found_origin:
                headers[CHECK_CWD_HEADER] = "true"
        send = functools.partial(self._read, "POST", "/v1/jobs", json=body, headers=headers)
        try:
            answer = await leases.submit_with(self, spec.get("files_in", {}).values(), send)
        except FlockworkError as error:
            if origin is not None and error._field == CHECK_CWD_HEADER:
                error.args = (
                    f"the job needs `{origin['needed_for']}`, but no node shares the current directory: send it with "
                    'project=".", or pass cwd="." to use a node\'s own copy at this path',
                )
            raise
        if origin is not None and "path" in origin:
            self._found_origin = origin
        self._notices.handle_job(answer)
        return AsyncJob(self, {"name": spec.get("name"), **answer})

    async def run(
        self, command: Sequence[str], *, check: bool = True, project: Directory | None = None, **spec: Unpack[SpecArgs]
    ) -> CompletedJob:
        """Submits a job, and waits. Raises `JobFailed` if it fails or is incomplete, unless `check` is false."""
        check_keywords("run", spec, SPEC_KEYWORDS)
        job = await (await self.submit(command, project=project, **spec)).wait()
        output = {"stdout": "", "stderr": ""}
        if job.attempts:
            async for source, text in self._output(job.id):
                output[source] += text
        if check and (job.state != "succeeded" or job.incomplete):
            raise JobFailed(job, output["stderr"])
        return CompletedJob(job.id, INCOMPLETE_EXIT_CODE if job.incomplete else job.exit_code, **output)

    async def job(self, id: str) -> AsyncJob:
        """Returns the job with this id, or the beginning of an id."""
        return AsyncJob(self, await self._read("GET", f"/v1/jobs/{quote(id, safe='')}"))

    async def jobs(
        self,
        *,
        state: State | None = None,
        name: str | None = None,
        since: Period | None = None,
        user: str | None = None,
    ) -> AsyncIterator[AsyncJob]:
        """Returns all jobs, newest first. `name` may contain `*` and `?`.

        `since`, such as "12h", leaves out the jobs that ended earlier. `user` is a name that `flockwork usage` shows.
        """
        period = since.total_seconds() if isinstance(since, timedelta) else since
        given = {"state": state, "name": name, "since": period, "user": user}
        params = {key: str(value) for key, value in given.items() if value is not None}
        for key in ["since", "user"]:
            if params.get(key) == "":
                raise ValueError(f"{key} must not be empty; None selects all jobs")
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

    async def store(self, content: Content | os.PathLike[str]) -> StoredFile:
        """Stores bytes, or the file at a `Path`, and returns a value for `files_in`. Sends only what the cluster lacks.

        The value works for at least 12 hours, and while a job needs the file. If `flockwork rm` has deleted the file
        meanwhile, a submit with this value stores it again.
        """
        if isinstance(content, str):
            raise TypeError("content must be bytes, or a pathlib.Path")
        if isinstance(content, os.PathLike):
            return await self._store_leased(Path(content).absolute())
        source = memoryview(content).cast("B")
        if len(source) <= leases.MAX_KEPT_BYTES:
            return await self._store_leased(bytes(source))
        await self._connect(None)
        return await self._upload(source)

    async def _store_leased(self, content: Content | Path) -> StoredFile:
        """The result refers to `content`, which must not change."""
        source = content if isinstance(content, Path) else memoryview(content).cast("B")
        return await leases.store_leased(self, lambda client: client._upload(source))

    async def _upload(self, source: Source) -> StoredFile:
        return (await self._uploader.store([source]))[0]

    async def _store_directory(self, listed: Project) -> StoredFile:
        return await leases.store_leased(self, lambda client: store_directory(listed, client._uploader, client._read))

    _store = store

    async def store_project(self, directory: Directory = ".", *, without: Iterable[str] = ()) -> StoredFile:
        """Stores the files that `--project` sends from a directory, for `files_in={"./": stored}` of many jobs.

        `without` are the paths at which these jobs get other inputs.
        """
        return (await project_upload.store(self, directory, list(without))).stored

    async def _store_data(self, spec: SpecArgs, project: Directory | None) -> None:
        """Stores the local paths in `data`, and adds them to `files_in`. With a project, they begin there."""
        if not spec.get("data"):
            return
        if isinstance(spec["data"], (str, os.PathLike)):
            raise TypeError("data must be a list of paths")
        inputs: dict[str, Any] = dict(spec.get("files_in", {}))
        names = []
        for name in dict.fromkeys(map(os.fspath, spec["data"])):
            if name not in spec.get("files_in", {}):
                path, written = Path(project or "", name), Path(name)
                name = written.name if written.is_absolute() or ".." in written.parts else written.as_posix()
                if not path.exists():
                    raise FlockworkError(f"data: {path} does not exist, and is no key of files_in")
                if name in map(plain_path, [*inputs, ".", ".."]):
                    raise FlockworkError(f"data: {path} needs another name in the job than `{name}`")
                if path.is_dir():
                    name, listed = f"{name}/", await in_thread(Project, path, (), True)
                    inputs[name] = await self._store_directory(listed)
                else:
                    inputs[name] = await self._store_with_mode(path)
            names.append(name)
        spec["files_in"], spec["data"] = inputs, names

    async def _store_with_mode(self, path: Path) -> dict[str, Any]:
        stored = cast("dict[str, Any]", await self.store(path))
        stored["executable"] = bool(mode_of(path, path.stat()) & stat.S_IXUSR)
        return stored

    async def _inputs_with(self, directory: Directory, command: Sequence[str], spec: SpecArgs) -> dict[str, Any]:
        """Stores a project, and returns the field `files_in` of its job."""
        if "cwd" in spec:
            raise FlockworkError("a job with `project` starts in a copy of the project, so it cannot have `cwd`")
        inputs: dict[str, Any] = dict(spec.get("files_in", {}))
        program = plain_path(command[0]) if command else "/"
        project = await project_upload.store(self, directory, list(inputs), program)
        # A program with a relative path is sent even if the rules leave it out.
        is_given = project.has_program or any(f"{program}/".startswith(f"{plain_path(name)}/") for name in inputs)
        if not is_given and {"", ".."}.isdisjoint(program.split("/")) and (path := Path(directory, program)).is_file():
            inputs[program] = await self._store_with_mode(path)
        return inputs | {PROJECT: project.stored}

    async def _file_list(self, job: str, params: Mapping[str, int]) -> Any:
        timeout = STORING_TIMEOUT if "running" in params else 2 * LONG_POLL
        headers = {"Flockwork-Packs": "1"}
        return await self._read("GET", f"/v1/jobs/{job}/files", params=params, headers=headers, timeout=timeout)

    async def _output(
        self, job: str, follow: bool = False, stream: Stream | None = None
    ) -> AsyncIterator[tuple[Stream, str]]:
        """Returns the parts of the output. Goes on at another node if the connection breaks."""
        params = {"follow": str(follow).lower(), **({"stream": stream} if stream else {})}
        shown: dict[tuple[int, Stream], int] = {}
        missing: dict[int, str] = {}
        # A character can lie in two parts.
        decoders: dict[tuple[int, Stream], codecs.IncrementalDecoder] = {}
        one_run = OneRun()
        errors = 0
        while True:
            headers = {"Accept": "application/x-ndjson"}
            response = await self._request("GET", f"/v1/jobs/{job}/logs", stream=True, params=params, headers=headers)
            try:
                async with aclosing(response.lines()) as lines:
                    async for line in lines:
                        part = loads(line)
                        if "error" in part:
                            errors += 1
                            if errors == 4:
                                raise _missing_output(job, part["error"]["message"])
                            await asyncio.sleep(0.25)  # a node that shuts down says so, and another one goes on
                            break
                        if "end" in part:
                            for (_, source), decoder in decoders.items():
                                yield source, decoder.decode(b"", final=True)
                            # If the output of a lost attempt is missing, that of the next attempt replaces it.
                            last = max([*missing, *(attempt for attempt, _ in shown)], default=0)
                            if last in missing:
                                raise _missing_output(job, missing[last])
                            # But after a checkpoint, no attempt prints it again.
                            if missing and (await self.job(job))._answer.get("continued"):
                                raise _missing_output(job, missing[min(missing)])
                            if follow and one_run.length:
                                await self._check_one_run(job, one_run)
                            return
                        place = part["attempt"], part["stream"]
                        if "missing" in part:
                            # Another node may have sent these bytes before the connection broke.
                            if "as_of" in part or part["offset"] + part.get("bytes", math.inf) > shown.get(place, 0):
                                missing[part["attempt"]] = part["missing"]
                            continue
                        content = base64.b64decode(part["base64"]) if "base64" in part else part["text"].encode()
                        if follow and part["stream"] == "stdout" and part.get("node"):
                            one_run.senders.add((part["attempt"], part["node"]))
                        new = content[max(0, shown.get(place, 0) - part["offset"]) :]
                        shown[place] = max(shown.get(place, 0), part["offset"] + len(content))
                        if follow and new and part["stream"] == "stdout":
                            await self._change_attempt(job, one_run, part["attempt"])
                            new, place = one_run.new_part_of(new), (0, "stdout")
                        decoder = decoders.setdefault(place, codecs.getincrementaldecoder("utf-8")("replace"))
                        yield part["stream"], decoder.decode(new)
            except NoAnswer:
                continue

    async def _change_attempt(self, job: str, one_run: OneRun, attempt: int) -> None:
        if one_run.length and attempt != one_run.attempt:
            answer = (await self.job(job))._answer
            # The attempts of a service or of a job with a checkpoint continue each other.
            if not (answer["spec"].get("restart") or answer["spec"].get("serve") or answer.get("checkpoint")):
                one_run.restart()
        one_run.attempt = attempt

    async def _check_one_run(self, job: str, one_run: OneRun) -> None:
        ended = await self.job(job)
        if ended.state == "succeeded" and ended.attempts:
            # The attempt that has succeeded may have printed nothing.
            await self._change_attempt(job, one_run, ended._counted["number"])
            one_run.end_on(ended._counted["node"])
        if one_run.is_mixed:
            raise FlockworkError(
                f"job {job[:12]} has started again and printed other output, so the lines so far mix its attempts\n"
                "hint: `logs()` without `follow` returns the output of the last attempt"
            )

    async def _read(self, method: str, path: str, **options: Any) -> Any:
        response = await self._request(method, path, **options)
        try:
            answer = response.json()
        except ValueError:
            raise FlockworkError("the answer is not JSON\nhint: does the address name a flockwork node?") from None
        self._seen.handle_answer(path, answer)
        return answer

    async def _request(
        self,
        method: str,
        path: str,
        *,
        params: Mapping[str, Any] | None = None,
        json: Any = None,
        content: Content = b"",
        headers: Mapping[str, str] | None = None,
        timeout: float = 2 * LONG_POLL,
        stream: bool = False,
        is_long_poll: bool = False,
    ) -> Response:
        """Sends a request until a node answers. Raises the error in the answer."""
        if json is not None:
            content = dumps(json, separators=(",", ":"), allow_nan=False).encode()
            if len(content) > MAX_JSON_BYTES:
                hint = "send large inputs with `store` and `files_in`"
                raise FlockworkError(f"the request is larger than {MAX_JSON_BYTES >> 20} MiB\nhint: {hint}")
            headers = {"Content-Type": "application/json", **(headers or {})}
        if method == "POST":  # routes that store no job or file ignore this header
            headers = {"Flockwork-Wait": str(int(timeout * REPLICA_WAIT_SHARE)), **(headers or {})}
            headers |= leases.lease_header()
        headers = {**self._seen.header_for(path, json), **(headers or {})}
        request = Request(method, f"{path}?{urlencode(params)}" if params else path, headers, content, timeout)
        connection, failing_since, delay = None, None, 0.1
        has_waited_on = False
        while True:
            try:
                connection = await self._connect(connection)
                response = await connection.send(request, stream=stream)
                break
            except ClusterUnreachable as error:
                self._outage.handle_failure()
                # A node that refuses a log or a result may do so for ever, because their node is lost.
                is_outage = is_long_poll or isinstance(error, Behind) or not isinstance(error, Busy)
                waits_on = is_outage and self._is_in_use and _outlasts_outages.get()
                if failing_since is None or waits_on != has_waited_on:
                    failing_since, has_waited_on = time.monotonic(), waits_on
                patience = max(self._retry_timeout, BUSY_RETRY_TIMEOUT if isinstance(error, Busy) else 0)
                if waits_on:
                    if time.monotonic() - failing_since >= OUTAGE_NOTICE_AFTER:
                        self._notices.handle_outage(error)
                elif time.monotonic() - failing_since + delay > patience:
                    raise
                if isinstance(error, Busy):
                    connection = None  # the addresses are still right
            await asyncio.sleep(delay)
            delay = min(2 * delay, 2)
        self._retry_timeout = RETRY_TIMEOUT
        self._has_answer = True
        self._outage.handle_answer()
        self._notices.handle_answer()
        if response.status >= 300:
            refusal = FlockworkError(message_of(response))
            refusal.status = response.status
            with suppress(ValueError, LookupError, TypeError, AttributeError):
                fields = response.json()["error"]
                refusal._cause, refusal._field = fields.get("cause"), fields.get("field")
            raise refusal
        return response

    async def _run_program(self, directory: Path | None, *arguments: str) -> CompletedProcess[str]:
        """Runs a command for the cluster of this client, whatever the variables and the login have become since."""
        settings = (await self._connect(None))._settings
        return await in_thread(lambda: run_program(*settings.for_program(), directory, *arguments))

    async def _connect(self, failed: Connection | None) -> Connection:
        """Returns the connection to the cluster. Replaces `failed`, because the cluster may have other nodes now."""
        loop = asyncio.get_running_loop()
        if self._loop is not loop:
            # The sockets of another loop are not closed here: after a fork, the parent still uses them.
            self._loop, self._lock, self._uploader = loop, asyncio.Lock(), Uploader(self._read)
            self._is_connected = False
        async with self._lock:
            if self._connection is None or not self._is_connected or self._connection is failed:
                settings = await in_thread(read_settings, self._addr, self._token)
                if self._connection is not None and self._is_connected:
                    self._connection.close()
                self._connection, self._is_connected = Connection(settings, self._connection), True
            return self._connection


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

    def submit(self, command: Sequence[str], *, project: Directory | None = None, **spec: Unpack[SpecArgs]) -> Job:
        """Submits a job. It starts in a copy of `project`, or else in the current directory, if its node has that."""
        return Job(self._async, run(self._async.submit(command, project=project, **spec))._answer)

    def run(
        self, command: Sequence[str], *, check: bool = True, project: Directory | None = None, **spec: Unpack[SpecArgs]
    ) -> CompletedJob:
        """Submits a job, and waits. Raises `JobFailed` if it fails or is incomplete, unless `check` is false."""
        return run(self._async.run(command, check=check, project=project, **spec))

    def job(self, id: str) -> Job:
        """Returns the job with this id, or the beginning of an id."""
        return Job(self._async, run(self._async.job(id))._answer)

    def jobs(
        self,
        *,
        state: State | None = None,
        name: str | None = None,
        since: Period | None = None,
        user: str | None = None,
    ) -> Iterator[Job]:
        """Returns all jobs, newest first. `name` may contain `*` and `?`.

        `since`, such as "12h", leaves out the jobs that ended earlier. `user` is a name that `flockwork usage` shows.
        """
        jobs = self._async.jobs(state=state, name=name, since=since, user=user)
        return (Job(self._async, job._answer) for job in iterate(jobs))

    def nodes(self) -> list[Node]:
        return run(self._async.nodes())

    def store(self, content: Content | os.PathLike[str]) -> StoredFile:
        """Stores bytes, or the file at a `Path`, and returns a value for `files_in`. Sends only what the cluster lacks.

        The value works for at least 12 hours, and while a job needs the file. If `flockwork rm` has deleted the file
        meanwhile, a submit with this value stores it again.
        """
        return run(self._async.store(content))

    def store_project(self, directory: Directory = ".", *, without: Iterable[str] = ()) -> StoredFile:
        """Stores the files that `--project` sends from a directory, for `files_in={"./": stored}` of many jobs.

        `without` are the paths at which these jobs get other inputs.
        """
        return run(self._async.store_project(directory, without=without))


def login(token: str) -> None:
    """Checks a token with its cluster, and stores it for all later clients of this user, like `flockwork login`."""
    parsed = Token.parse(token)
    addresses = parsed.addresses or tuple(named_addresses(None))
    if not addresses:
        raise FlockworkError("the token names no node\nhint: copy the part after the `@` too, or set FLOCKWORK_ADDR")
    stored = stored_token()
    if stored is not None and stored.cluster != parsed.cluster:
        raise FlockworkError(
            f"this machine is logged in to another cluster, at {', '.join(stored.addresses)}\n"
            "hint: to give up that login, run `python -m flockrun logout` first"
        )
    with Client(addresses, token=token) as client:
        run(client._async._read("GET", "/v1/summary"))
    store_token(dataclasses.replace(parsed, addresses=addresses))


def logout() -> None:
    """Removes the stored token. Like `flockwork logout`, it also revokes one that was made over SSH."""
    # Only the binary makes such tokens. It also says if no node has answered.
    if has_own_token() and (program := installed_program()):
        subprocess.run([program, "logout"], check=False)
    store_token(None)


def _body(command: Sequence[str], spec: SpecArgs) -> dict[str, Any]:
    """Returns the spec in the form of the HTTP interface.

    It has the directory and the `PATH` of this process, unless they mean nothing to the job: in a container, in a copy
    of a project, or if this system is not Linux.
    """
    body: dict[str, Any] = {"command": list(command), **spec}
    if isinstance(body.get("stdin"), bytes):
        body["stdin"] = {"base64": base64.b64encode(body["stdin"]).decode()}
    if "image" in body:
        body.setdefault("driver", "container")
    if body.get("driver", "process") == "process" and system.IS_LINUX and PROJECT not in body.get("files_in", {}):
        names = "PATH", "VIRTUAL_ENV", "CONDA_PREFIX"
        body.setdefault("submitter_env", {name: os.environ[name] for name in names if os.environ.get(name)})
        if "cwd" in body:
            body["cwd"] = os.path.abspath(body["cwd"])
        elif not body.keys() & {"files_in", "files_from", "checkpoint"} and not _is_in_job_directory():
            body |= {"cwd": os.getcwd(), "cwd_optional": True}
    return body


def _origin_of(body: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the field `cwd_origin` for a job that starts in the current directory by default."""
    if body.get("cache"):
        raise FlockworkError(
            'cache cannot see changes of the files in the current directory: add project=".", which compares them; '
            'with cwd=".", the job starts here and an edit does not run it again'
        )
    return {"directory": current_dir.directory_id(), "needed_for": current_dir.path_in_spec(body)}


def _is_in_job_directory() -> bool:
    """Whether this process is a job, in the directory that its node removes afterwards."""
    return os.getcwd().startswith(os.environ.get("FLOCKWORK_TMPDIR", "-"))


def _selection(running: bool, checkpoint: bool, attempt: int | None) -> dict[str, int]:
    flags = {name: 1 for name, is_set in [("running", running), ("checkpoint", checkpoint)] if is_set}
    return flags if attempt is None else {**flags, "attempt": attempt}


def _random_key() -> dict[str, str]:
    """Returns the header with which a repeated request creates no second job."""
    return {"Idempotency-Key": f"python-{uuid.uuid4().hex}"}


def _missing_output(job: str, why: str) -> FlockworkError:
    return FlockworkError(f"some output of job {job[:12]} is missing: {why}")

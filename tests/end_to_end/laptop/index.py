"""Stands in for PyPI, conda-forge and a private index, for the machines of lab.py.

    index = Index(directory)
    index.add_wheels("numpy")
    with lab(binary) as (laptop, hosts), index.serving(laptop, *hosts.values()):
        laptop.run("uv venv; uv pip install numpy")

- The packages are downloaded beforehand, with pip and micromamba. No request of a machine leaves its namespace.
- A machine finds the usual host names on its own loopback interface, and trusts the certificate there. So its tools
  need no settings for an index.
"""

import base64
import ctypes
import hashlib
import json
import os
import re
import shutil
import ssl
import subprocess
import sys
import tempfile
import threading
import zipfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import NamedTuple
from urllib.parse import unquote

from lab import Machine

PYPI = "pypi.org"
CONDA = "conda.anaconda.org"
PRIVATE = "packages.example"
PASSWORD = "correct-horse-battery"
AUTHORIZATION = "Basic " + base64.b64encode(f"ana:{PASSWORD}".encode()).decode()

CREATE_CERTIFICATE = f"""
request='openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 30'
$request -subj /CN=lab -keyout authority.key -out authority.pem
$request -subj /CN=index -keyout index.key -out index.pem -CA authority.pem -CAkey authority.key \
    -addext basicConstraints=CA:FALSE -addext subjectAltName=DNS:{PYPI},DNS:{CONDA},DNS:{PRIVATE}
"""
# These tools would trust only the authorities that they bring along.
SETTINGS = {
    "etc/uv/uv.toml": "system-certs = true\n",
    "etc/pixi/config.toml": 'tls-root-certs = "system"\n',
    "etc/pip.conf": "[global]\ncert = /etc/ssl/certs/ca-certificates.crt\n",
}


class Request(NamedTuple):
    machine: str
    host: str
    path: str


class Index:
    """Has a directory for each host name. The wheels of PyPI and of the private index lie directly in theirs."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.requests: list[Request] = []
        for host in PYPI, CONDA, PRIVATE:
            (directory / host).mkdir(parents=True, exist_ok=True)
        if not (directory / "index.pem").exists():
            subprocess.run(["sh", "-ec", CREATE_CERTIFICATE], cwd=directory, check=True, capture_output=True)

    def add_wheels(self, *requirements: str | Path) -> None:
        """Adds packages of PyPI with their dependencies, for the Python in /usr, which the machines have."""
        pip = [sys.executable, "-m", "pip", "--python", "/usr/bin/python3", "--quiet", "--disable-pip-version-check"]
        subprocess.run([*pip, "wheel", "--use-pep517", "-w", self.directory / PYPI, *requirements], check=True)

    def download_uv(self, directory: Path) -> None:
        """Puts the program uv from PyPI into a directory."""
        self.add_wheels("uv")
        with zipfile.ZipFile(next((self.directory / PYPI).glob("uv-*.whl"))) as wheel:
            program = wheel.read(next(name for name in wheel.namelist() if name.endswith("scripts/uv")))
        (directory / "uv").write_bytes(program)
        (directory / "uv").chmod(0o755)

    def add_conda(self, *specs: str) -> None:
        """Adds packages of conda-forge with their dependencies."""
        with tempfile.TemporaryDirectory() as directory:
            create = ["micromamba", "create", "-qy", "-p", f"{directory}/env", "-c", "conda-forge", *specs]
            subprocess.run(create, env=os.environ | {"CONDA_PKGS_DIRS": f"{directory}/packages"}, check=True)
            for file in Path(directory, "packages").rglob("repodata_record.json"):
                record = json.loads(file.read_text())
                del record["url"], record["channel"]
                platform = self.directory / CONDA / "conda-forge" / record["subdir"]
                platform.mkdir(parents=True, exist_ok=True)
                shutil.copy(file.parents[2] / record["fn"], platform)
                (platform / f"{record['fn']}.record").write_text(json.dumps(record))

    @contextmanager
    def serving(self, *machines: Machine) -> Iterator[None]:
        """Answers these machines until they reboot."""
        with ExitStack() as stack:
            for machine in machines:
                self._prepare(machine)
                # This thread stays in the machine's network, so it must do no other work.
                with ThreadPoolExecutor(1) as thread:
                    server = stack.enter_context(thread.submit(Server, self, machine).result())
                threading.Thread(target=server.serve_forever, daemon=True).start()
                stack.callback(server.shutdown)
            yield

    def content(self, host: str, path: str) -> bytes:
        """Raises `OSError` for an unknown path."""
        directory = self.directory / host
        file = directory / path.lstrip("/")
        if project := re.fullmatch(r"/simple/([\w.-]+)", path):
            wheels = [wheel for wheel in directory.glob("*.whl") if _is_of(wheel, project[1])]
            if not wheels:
                raise FileNotFoundError(path)
            links = (f"/{wheel.name}#sha256={hashlib.sha256(wheel.read_bytes()).hexdigest()}" for wheel in wheels)
            return "".join(f'<a href="{link}">{link[1:].partition("#")[0]}</a>\n' for link in links).encode()
        if file.name == "repodata.json.zst":
            return _zstd_frame(self.content(host, path.removesuffix(".zst")))
        if file.name == "repodata.json":
            listing: dict[str, dict] = {"info": {"subdir": file.parent.name}, "packages": {}, "packages.conda": {}}
            for record in (json.loads(other.read_text()) for other in file.parent.glob("*.record")):
                listing["packages.conda" if record["fn"].endswith(".conda") else "packages"][record["fn"]] = record
            return json.dumps(listing).encode()
        return file.read_bytes()

    def _prepare(self, machine: Machine) -> None:
        authority = {"etc/ssl/certs/ca-certificates.crt": (self.directory / "authority.pem").read_text()}
        for name, text in (SETTINGS | authority).items():
            (machine.root / name).parent.mkdir(parents=True, exist_ok=True)
            (machine.root / name).write_text(text)
        with (machine.root / "etc/hosts").open("a") as names:
            names.write(f"127.0.0.1 {PYPI} {CONDA} {PRIVATE}\n")


def _is_of(wheel: Path, project: str) -> bool:
    return re.sub(r"[_.]+", "-", wheel.name.partition("-")[0]).lower() == re.sub(r"[-_.]+", "-", project).lower()


def _zstd_frame(content: bytes) -> bytes:
    """micromamba demands this format from conda-forge. The blocks are raw, and an empty one ends the frame."""
    blocks = (content[at : at + 1024] for at in range(0, len(content), 1024))
    body = b"".join((len(block) << 3).to_bytes(3, "little") + block for block in blocks)
    return bytes.fromhex("28b52ffd 00 00") + body + bytes.fromhex("010000")


class Server(ThreadingHTTPServer):
    """Moves the thread that creates it into the network of the machine."""

    request_queue_size = 128

    def __init__(self, index: Index, machine: Machine) -> None:
        self.index = index
        self.machine = machine
        with open(machine.network) as network:
            assert ctypes.CDLL(None).setns(network.fileno(), 0) == 0, f"cannot enter the network of {machine.name}"
        super().__init__(("127.0.0.1", 443), Handler)
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(index.directory / "index.pem", index.directory / "index.key")
        self.socket = tls.wrap_socket(self.socket, server_side=True, do_handshake_on_connect=False)


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: Server

    def handle(self) -> None:
        # Clients hang up without a word, and tests kill them.
        with suppress(ConnectionError, ssl.SSLError):
            super().handle()

    def do_GET(self) -> None:
        host = self.headers["Host"]
        self.server.index.requests.append(Request(self.server.machine.name, host, self.path))
        status, body = 200, b""
        if host == PRIVATE and self.headers["Authorization"] != AUTHORIZATION:
            status = 401
        else:
            try:
                body = self.server.index.content(host, os.path.normpath(unquote(self.path)))
            except OSError:
                status = 404
        self.send_response(status)
        self.send_header("Content-Type", "text/html" if self.path.endswith("/") else "application/octet-stream")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(body)

    do_HEAD = do_GET

    def log_message(self, *_: object) -> None:
        """`Index.requests` has them all."""

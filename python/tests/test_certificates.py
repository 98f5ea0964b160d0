"""Gives the same servers to the client of this package and to that of the program.

A server that is refused must not get one byte of a request. The keys, statements and certificates are made here, and no
code of either client takes part in that.
"""

import base64
import contextlib
import datetime
import json
import os
import random
import socketserver
import ssl
import subprocess
import tempfile
import threading
import zlib
from collections.abc import Callable, Iterator
from pathlib import Path

import msgpack
import pytest
from blake3 import blake3
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, utils
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat

import flockrun
from flockrun import Client, ClusterUnreachable, FlockworkError, roster
from flockrun.program import find_program

OID = "1.2.840.113556.1.8000.2554.62097.25674.61975.16487.47075.2231211.14841919"
Login = Callable[[str], str | None]


class Key:
    def __init__(self, curve: type[ec.EllipticCurve] = ec.SECP256R1) -> None:
        self.private = ec.generate_private_key(curve())
        self.public = self.private.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
        self.id = blake3(self.public).digest()[:16]

    def sign(self, content: object, cluster: "Key | None" = None) -> dict[str, bytes]:
        statement = {"signer": self.public, "content": msgpack.packb(content)}
        message = b"flockwork statement 1\0" + (cluster or FOUNDER).id + signed_part(statement)
        numbers = utils.decode_dss_signature(self.private.sign(message, ec.ECDSA(hashes.SHA256())))
        return statement | {"signature": b"".join(number.to_bytes(32, "big") for number in numbers)}

    def admits(self, key: "Key", cluster: "Key | None" = None) -> dict[str, bytes]:
        return self.sign({"Node": {"key": key.id, "node": 7}}, cluster)

    def invites(self, key: "Key", ends_at: int = 2**42) -> dict[str, bytes]:
        return self.sign({"Invite": {"key": key.id, "ends_at": ends_at}})

    def revokes(self, key: "Key", *keep: dict[str, bytes]) -> dict[str, bytes]:
        return self.sign({"Revoke": {"key": key.id, "keep": [blake3(signed_part(it)).digest()[:16] for it in keep]}})

    def der(self) -> bytes:
        return self.private.private_bytes(Encoding.DER, PrivateFormat.TraditionalOpenSSL, NoEncryption())


def signed_part(statement: dict[str, bytes]) -> bytes:
    return len(statement["signer"]).to_bytes(8, "big") + statement["signer"] + statement["content"]


def certificate(key: Key, proof: object, *, oid: str = OID, last_year: int = 4096) -> bytes:
    """`proof` is a list of statements, or the bytes in their place."""
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "any name")])
    dates = datetime.datetime(1975, 1, 1), datetime.datetime(last_year, 1, 1)
    builder = x509.CertificateBuilder(name, name, key.private.public_key(), 1, *dates)
    if proof is not None:
        content = b"flockwork proof\0" + (proof if isinstance(proof, bytes) else msgpack.packb(proof))
        octets = b"\x04\x82" + len(content).to_bytes(2, "big") + content
        builder = builder.add_extension(x509.UnrecognizedExtension(x509.ObjectIdentifier(oid), octets), critical=False)
    return builder.sign(key.private, hashes.SHA256()).public_bytes(Encoding.DER)


FOUNDER, FIRST, INVITE, NODE, STRANGER = (Key() for _ in range(5))
ADMISSION = INVITE.admits(NODE)
SIGNATURE = ADMISSION["signature"]
CHAIN = [FOUNDER.admits(FIRST), FIRST.invites(INVITE), ADMISSION]
TOKEN_RIGHTS = {"name": "ana", "role": "admin", "ends_at": 2**42}

# The proofs in a certificate for the key NODE.
ACCEPTED = {
    "admitted by the founder": [FOUNDER.admits(NODE)],
    "admitted through an invite": CHAIN,
    "statements in another order, and twice": CHAIN[::-1] * 2,
    "invite that has ended since": [FOUNDER.invites(INVITE, ends_at=1), ADMISSION],
    "kind of statement of a later version": [*CHAIN, FOUNDER.sign({"Later": {"key": NODE.id}})],
    "field of a later version": [FOUNDER.sign({"Node": {"key": NODE.id, "node": 7, "later": 1}}) | {"later": 1}],
    "forged statement beside a whole chain": [FOUNDER.admits(STRANGER) | {"signature": bytes(64)}, *CHAIN],
    "invite revoked after the admission": [*CHAIN, FIRST.revokes(INVITE, ADMISSION)],
    "revoked by a stranger": [*CHAIN, STRANGER.revokes(NODE)],
    "revocation with a forged signature": [*CHAIN, STRANGER.revokes(NODE) | {"signer": FOUNDER.public}],
}
REFUSED = {
    "no proof": None,
    "empty proof": [],
    "proof of another node": [FOUNDER.admits(FIRST)],
    "node of another cluster": [STRANGER.admits(NODE, cluster=STRANGER)],
    "signed by the founder for another cluster": [FOUNDER.admits(NODE, cluster=STRANGER)],
    "admitted by itself": [NODE.admits(NODE)],
    "admitted by a stranger": [CHAIN[0], STRANGER.admits(NODE)],
    "circle without the founder": [NODE.admits(STRANGER), STRANGER.admits(NODE)],
    "gap in the chain": [CHAIN[0], ADMISSION],
    "key of an invite": [FOUNDER.invites(NODE)],
    "key of a token": [FOUNDER.sign({"Token": {"key": NODE.id, "permission": TOKEN_RIGHTS}})],
    "admitted by a token": [FOUNDER.sign({"Token": {"key": INVITE.id, "permission": TOKEN_RIGHTS}}), ADMISSION],
    "signature of another key": [STRANGER.admits(NODE) | {"signer": FOUNDER.public}],
    "signature of another content": [FOUNDER.admits(FIRST) | {"content": ADMISSION["content"]}],
    "signature of zeros": [FOUNDER.admits(NODE) | {"signature": bytes(64)}],
    "empty signature": [FOUNDER.admits(NODE) | {"signature": b""}],
    "padded signature": [*CHAIN[:2], ADMISSION | {"signature": SIGNATURE[:32] + b"\0" + SIGNATURE[32:]}],
    "forged link in the chain": [CHAIN[0], STRANGER.invites(INVITE) | {"signer": FIRST.public}, ADMISSION],
    "signer that is no key": [FOUNDER.admits(NODE) | {"signer": FOUNDER.id}],
    "admission without a node": [FOUNDER.sign({"Node": {"key": NODE.id}})],
    "revoked": [*CHAIN, FIRST.revokes(NODE)],
    "revoked, and admitted again": [*CHAIN, FIRST.revokes(NODE), FOUNDER.admits(NODE)],
    "revoked by a revoked node": [FOUNDER.admits(NODE), CHAIN[0], FOUNDER.revokes(FIRST), FIRST.revokes(NODE)],
    "admitted by a revoked invite": [*CHAIN, FIRST.revokes(INVITE)],
    "invited by a revoked node": [*CHAIN, FOUNDER.revokes(FIRST)],
    "kept by only one of two revocations": [*CHAIN, FIRST.revokes(INVITE, ADMISSION), FOUNDER.revokes(INVITE)],
    "revoked founder": [*CHAIN, FIRST.revokes(FOUNDER)],
    "no list": {"signer": FOUNDER.public},
    "other values in the list": [1, None, [], {"signer": 1, "content": 2, "signature": 3}],
    "list of four billion statements": b"\xdd\xff\xff\xff\xff",
    "lists within lists": b"\x91" * 5000,
    "no MessagePack": b"\xc1",
}


class Server(socketserver.TCPServer):
    """Answers one request on each connection. `received` has all that arrived, after decryption."""

    def __init__(self, tls: ssl.SSLContext | None) -> None:
        super().__init__(("127.0.0.1", 0), socketserver.BaseRequestHandler)
        self.address = f"127.0.0.1:{self.server_address[1]}"
        self.tls, self.received, self.connections = tls, b"", 0
        self.head, self.nodes = "200 OK", []

    def finish_request(self, request, client_address) -> None:
        self.connections += 1
        request.settimeout(30)
        with contextlib.suppress(OSError), self.tls.wrap_socket(request, True) if self.tls else request as stream:
            self.received += stream.recv(65536)
            body = json.dumps({"nodes": self.nodes})
            head = f"HTTP/1.1 {self.head}\r\nConnection: close\r\nContent-Length: {len(body)}"
            stream.sendall(f"{head}\r\n\r\n{body}".encode())


@contextlib.contextmanager
def serve(tls: ssl.SSLContext | None) -> Iterator[Server]:
    """At the end of the block, the server has finished with each connection that it has accepted."""
    with Server(tls) as server:
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        try:
            yield server
        finally:
            server.shutdown()


def tls_with(*certificates: bytes, key: bytes = NODE.der()) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    with tempfile.NamedTemporaryFile("w") as file:
        file.writelines(map(ssl.DER_cert_to_PEM_cert, certificates))
        file.write(ssl.DER_cert_to_PEM_cert(key).replace("CERTIFICATE", "EC PRIVATE KEY"))
        file.flush()
        context.load_cert_chain(file.name)
    return context


def member() -> ssl.SSLContext:
    return tls_with(certificate(NODE, CHAIN))


def stranger() -> ssl.SSLContext:
    return tls_with(certificate(STRANGER, CHAIN), key=STRANGER.der())


CONTENT = FOUNDER.id + os.urandom(16)
SECRET = "fwt_" + base64.b32encode(CONTENT + zlib.crc32(CONTENT).to_bytes(4, "big")).decode().lower().rstrip("=")


@pytest.fixture(params=["python", "rust"])
def login(request, tmp_path: Path, monkeypatch) -> Login:
    """Logs in with one of the clients, and returns its error."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))

    def log_in(token: str) -> str | None:
        error, file = None, tmp_path / "flockwork/login"
        file.unlink(missing_ok=True)
        if request.param == "rust":
            ran = subprocess.run([find_program(), "login"], input=token, capture_output=True, text=True)
            error = " ".join(ran.stderr.split()) if ran.returncode else None
        else:
            try:
                flockrun.login(token)
            except FlockworkError as raised:
                error = str(raised)
        if error is None:
            assert (file.read_text(), file.stat().st_mode & 0o777) == (token.strip(), 0o600)
        else:
            assert not file.exists() and SECRET[20:] not in error
        return error

    return log_in


def assert_accepted(login: Login, tls: ssl.SSLContext) -> None:
    with serve(tls) as server:
        assert login(f"{SECRET}@{server.address}") is None
    assert f"Bearer {SECRET}\r\n".encode() in server.received


def assert_refused(login: Login, tls: ssl.SSLContext, why: str = "") -> None:
    with serve(tls) as server:
        error = login(f"{SECRET}@{server.address}")
    assert error is not None and why in error
    assert server.connections > 0 and server.received == b""


@pytest.mark.parametrize("case", ACCEPTED)
def test_member_gets_the_token(login: Login, case: str) -> None:
    assert_accepted(login, tls_with(certificate(NODE, ACCEPTED[case])))


@pytest.mark.parametrize("case", REFUSED)
def test_other_server_gets_nothing(login: Login, case: str) -> None:
    why = f"does not belong to cluster {FOUNDER.id.hex()[:8]}"
    assert_refused(login, tls_with(certificate(NODE, REFUSED[case])), why)


def test_dates_and_the_id_of_the_extension_do_not_matter(login: Login) -> None:
    """Up to version 0.2.0, the id had a number of 62 bits."""
    assert_accepted(login, tls_with(certificate(NODE, CHAIN, oid=f"2.25.{2**62 - 1}", last_year=1976)))


def test_copied_certificate_is_useless_without_its_key(login: Login) -> None:
    # OpenSSL loads a key if its last part, the public point, is that of the certificate. The private part signs.
    key = STRANGER.der()[:-65] + NODE.der()[-65:]
    assert_refused(login, tls_with(certificate(NODE, CHAIN), key=key), "signature")


def test_only_the_first_certificate_counts(login: Login) -> None:
    tls = tls_with(certificate(STRANGER, None), certificate(NODE, CHAIN), key=STRANGER.der())
    assert_refused(login, tls, "does not belong")


def test_founder_is_no_node(login: Login) -> None:
    assert_refused(login, tls_with(certificate(FOUNDER, CHAIN), key=FOUNDER.der()), "does not belong")


def test_key_of_another_curve_is_refused(login: Login) -> None:
    key = Key(ec.SECP384R1)
    assert_refused(login, tls_with(certificate(key, [FOUNDER.admits(key)]), key=key.der()))


def test_older_tls_is_refused(login: Login) -> None:
    tls = member()
    tls.maximum_version = ssl.TLSVersion.TLSv1_2
    assert_refused(login, tls)


def test_server_without_tls_gets_no_token(login: Login) -> None:
    with serve(None) as server:
        assert "does not use https" in login(f"{SECRET}@{server.address}")
        assert login(f"{SECRET}@http://{server.address}") is None
    assert b"GET /v1/summary" in server.received and SECRET.encode() not in server.received


def test_next_address_is_tried_after_a_wrong_server(login: Login) -> None:
    with serve(stranger()) as wrong, serve(member()) as right:
        assert login(f"{SECRET}@{wrong.address},{right.address}") is None
    assert wrong.connections > 0 and wrong.received == b""


def test_redirects_and_proxies_are_not_followed(login: Login, monkeypatch) -> None:
    with serve(member()) as node, serve(None) as other:
        for name in ["https_proxy", "HTTPS_PROXY", "ALL_PROXY"]:
            monkeypatch.setenv(name, f"http://{other.address}")
        monkeypatch.setenv("no_proxy", "")
        node.head = f"307 Moved\r\nLocation: http://{other.address}/"
        assert "307" in login(f"{SECRET}@{node.address}")
    assert other.connections == 0


def test_damaged_token_is_sent_nowhere(login: Login) -> None:
    def changed(at: int) -> str:
        letters = "abcdefghijklmnopqrstuvwxyz234567"
        return SECRET[:at] + letters[letters.index(SECRET[at]) ^ 1] + SECRET[at + 1 :]

    with serve(member()) as server:
        for text in [changed(4), changed(40), changed(61), SECRET[:-1], SECRET + "a", "fwt_" + SECRET[4:].upper()]:
            assert "damaged" in login(f"{text}@{server.address}")
        assert "begins with fwt_" in login(f"fwi_{SECRET[4:]}@{server.address}")
        assert server.connections == 0
        assert login(f" {SECRET}@{server.address}\r\n") is None


def test_real_nodes_are_recognized_until_the_token_is_revoked(cluster, login: Login) -> None:
    def run(*arguments: str) -> str:
        command = [find_program(), "--addr", f"http://{cluster.nodes[0]['http_addr']}", *arguments]
        return subprocess.run(command, capture_output=True, text=True, check=True).stdout.strip()

    def token_of(name: str) -> str:
        return f"{run('token', 'create', name, '-o', 'id').partition('@')[0]}@{cluster.nodes[0]['http_addr']}"

    ana, bob = token_of("ana"), token_of("bob")
    assert login(ana) is None and login(bob) is None
    assert "does not belong" in login(f"{SECRET}@{cluster.nodes[0]['http_addr']}")
    run("token", "revoke", "ana")
    assert "token" in login(ana) and login(bob) is None
    # The revoked machine may know all tokens, so they end too.
    run("revoke", "node-3")
    assert "token" in login(bob)
    assert login(token_of("eve")) is None


def test_each_connection_is_checked(monkeypatch) -> None:
    monkeypatch.setattr("flockrun.client.RETRY_TIMEOUT", 0)
    with serve(member()) as server, serve(stranger()) as listed, Client(server.address, token=SECRET) as client:
        server.nodes = [{"state": "alive", "addresses": {"http": listed.address}}]
        client.nodes()
        server.tls, server.received = stranger(), b""
        with pytest.raises(ClusterUnreachable, match="does not belong.*does not belong"):
            client.nodes()
    assert server.received == listed.received == b""


def test_changed_bytes_admit_no_other_key_and_raise_nothing() -> None:
    rng, proof = random.Random(1), msgpack.packb(CHAIN)
    whole = certificate(NODE, CHAIN)
    assert roster.is_member(FOUNDER.id, whole)
    important = [NODE.public[-64:], *(value for statement in CHAIN for value in statement.values())]
    places = {at for value in important for at in range(whole.index(value), whole.index(value) + len(value))}
    for at in range(len(whole)):
        changed = whole[:at] + bytes([whole[at] ^ rng.randrange(1, 256)]) + whole[at + 1 :]
        assert not (roster.is_member(FOUNDER.id, changed) and at in places), at
    for length in range(0, len(proof), 7):
        assert not roster.is_member(FOUNDER.id, certificate(NODE, proof[:length]))


@pytest.mark.quick
def test_login_keeps_that_of_another_cluster(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    other = bytes(32)
    stored = "fwt_" + base64.b32encode(other + zlib.crc32(other).to_bytes(4, "big")).decode().lower().rstrip("=")
    file = tmp_path / "flockwork/login"
    file.parent.mkdir()
    file.write_text(stored)
    with serve(tls_with(certificate(NODE, next(iter(ACCEPTED.values()))))) as server:
        with pytest.raises(FlockworkError, match="another cluster"):
            flockrun.login(f"{SECRET}@{server.address}")
        assert file.read_text() == stored
        flockrun.logout()
        flockrun.login(f"{SECRET}@{server.address}")
    assert file.read_text().startswith(SECRET)

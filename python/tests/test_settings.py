"""Checks that this package and the program choose the same nodes, and give the token to the same ones."""

import json
import subprocess
from pathlib import Path

import pytest
from test_certificates import SECRET, member, serve

from flockrun import Client, FlockworkError
from flockrun.program import find_program
from flockrun.settings import parse_address, read_settings

# The sources, and the server that gets the request. Servers `a` and `b` use TLS, and `plain` does not.
CASES = {
    "login": ({"login": "{token}@{a}"}, "a"),
    "variable before login": ({"login": "{token}@{a}", "FLOCKWORK_TOKEN": "{token}@{b}"}, "b"),
    "empty variable": ({"login": "{token}@{a}", "FLOCKWORK_TOKEN": ""}, "a"),
    "address before token": ({"FLOCKWORK_TOKEN": "{token}@{a}", "FLOCKWORK_ADDR": "{b}"}, "b"),
    "file before token": ({"FLOCKWORK_TOKEN": "{token}@{a}", "file": 'addr = ["{b}"]\n[node]\nslots = 1'}, "b"),
    "address before file": ({"FLOCKWORK_ADDR": "{closed},{plain}", "file": 'addr = "{a}"'}, "plain"),
    "file of Windows": ({"file": '\ufeff# nodes\r\naddr = "{closed}, {plain}"\r\n'}, "plain"),
    "own node beside a login": ({"login": "{token}@{a}", "FLOCKWORK_ADDR": "{plain}"}, "plain"),
    "login with https": ({"login": "{token}@{a}", "FLOCKWORK_ADDR": "https://{b}/"}, "b"),
    "token with http": ({"FLOCKWORK_TOKEN": "{token}@{a}", "FLOCKWORK_ADDR": "http://{plain}"}, "plain"),
    "damaged login": ({"login": "fwt_a@{a}", "FLOCKWORK_ADDR": "{plain}"}, "plain"),
    "https without a token": ({"FLOCKWORK_ADDR": "https://{a}"}, None),
    "damaged variable": ({"login": "{token}@{a}", "FLOCKWORK_TOKEN": "fwt_a@{a}"}, None),
    "misspelt setting": ({"login": "{token}@{a}", "file": 'adr = "{b}"'}, None),
    "setting of another type": ({"login": "{token}@{a}", "file": "addr = 7070"}, None),
    "missing file": ({"login": "{token}@{a}", "FLOCKWORK_CONFIG": "{home}/none.toml"}, None),
}


def ask_python() -> bool:
    try:
        with Client() as client:
            return client.nodes() == []
    except FlockworkError:
        return False


def ask_rust() -> bool:
    ran = subprocess.run([find_program(), "nodes", "-o", "json"], capture_output=True, text=True)
    return ran.returncode == 0 and json.loads(ran.stdout) == []


@pytest.mark.parametrize("ask", [ask_python, ask_rust])
@pytest.mark.parametrize("case", CASES)
def test_request_goes_to_the_right_node(ask, case: str, closed_port: str, tmp_path: Path, monkeypatch) -> None:
    sources, expected = CASES[case]
    files = {"login": tmp_path / "flockwork/login", "file": tmp_path / "flockwork/config.toml"}
    (tmp_path / "flockwork").mkdir()
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    with serve(member()) as a, serve(member()) as b, serve(None) as plain:
        servers = {"a": a, "b": b, "plain": plain}
        addresses = {name: server.address for name, server in servers.items()}
        for name, text in sources.items():
            value = text.format(token=SECRET, closed=closed_port, home=tmp_path, **addresses)
            files[name].write_bytes(value.encode()) if name in files else monkeypatch.setenv(name, value)
        assert ask() == (expected is not None)
    assert [name for name, server in servers.items() if server.connections] == ([expected] if expected else [])
    assert SECRET.encode() not in plain.received


def test_addresses_are_read_as_by_the_program() -> None:
    for text, expected in [
        (" node-a ", "node-a:7070"),
        ("http://node-a:80/", "node-a:80"),
        ("localhost:80", "127.0.0.1:80"),
        ("[::1]", "[::1]:7070"),
        ("büro:80", "xn--bro-hoa:80"),
    ]:
        assert str(parse_address(text, None, is_for_all=False)) == f"http://{expected}"
    for wrong in ["", "ftp://a", "a:b", "a:70707", "a/b", "a b", "me@a", "::1", "[1]", "a..b", "a\0", "a\r\nb"]:
        with pytest.raises(FlockworkError, match="not the address of a node"):
            parse_address(wrong, None, is_for_all=False)


def test_secret_is_in_no_message() -> None:
    assert SECRET[4:] not in repr(read_settings("node-a", SECRET))
    with pytest.raises(FlockworkError, match=r"Client\(token=") as raised:
        read_settings(SECRET, None)
    assert SECRET[4:] not in str(raised.value)

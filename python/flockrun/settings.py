"""Finds the token and the addresses of the nodes, by the rules of the command line (`src/client/settings`).

- The token is the argument, else FLOCKWORK_TOKEN, else that of the last login.
- The addresses are the argument, else FLOCKWORK_ADDR, else those of the settings file, else those of the token.
- If none of these names an address, the program `flockwork` finds the nodes of this machine.
- If the login has SSH hosts, the program also finds the way: direct, or through a socket that `ssh` forwards.
"""

from __future__ import annotations

import codecs
import ipaddress
import os
import re
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from .errors import ClusterUnreachable, FlockworkError
from .program import LOGIN_HINT, installed_program, json_of, run_program
from .system import state_folder, user_folder, write_private
from .tokens import Token

DEFAULT_PORT = 7070
_SETTINGS = ("addr", "output", "on_failure", "on_end", "node_software", "node")
_ADDRESS = re.compile(r"(?:(https?)://)?(\[[0-9a-fA-F:.]+\]|[\w.-]+)(?::([0-9]{1,5}))?/*")


@dataclass(frozen=True)
class Address:
    """The place at which a node answers. Only addresses with `is_https` get the token."""

    # A name or an IP address, in ASCII and without brackets.
    host: str
    port: int
    is_https: bool

    @property
    def authority(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    @property
    def is_loopback(self) -> bool:
        try:
            return ipaddress.ip_address(self.host).is_loopback
        except ValueError:
            return False

    def __str__(self) -> str:
        return f"{'https' if self.is_https else 'http'}://{self.authority}"


@dataclass(frozen=True)
class Settings:
    """The nodes that a client asks first, and its token."""

    addresses: list[Address]
    token: Token | None
    # The Unix socket that leads through SSH to the only address.
    socket: str | None = None
    # The addresses that the user has named, and whether she has named the token.
    named: str | None = None
    is_token_given: bool = False

    def for_program(self) -> tuple[str | None, str | None]:
        """Returns the address and the token that lead the program to this cluster, also after another login."""
        if self.token is None:
            return ",".join(map(str, self.addresses)), None
        is_login = not self.is_token_given and self.token == stored_token()
        return self.named, None if is_login else self.token.text()


def read_settings(addr: str | None, token_text: str | None) -> Settings:
    given = token_text or os.environ.get("FLOCKWORK_TOKEN")
    try:
        token = Token.parse(given) if given else stored_token()
    except FlockworkError as error:
        raise FlockworkError(str(error) if token_text else f"FLOCKWORK_TOKEN: {error}") from None
    named = named_addresses(addr)
    texts = named or (token.addresses if token else ())
    socket = None
    if (not texts or has_ssh_hosts(token)) and installed_program():
        config = json_of(run_program(",".join(named), given, None, "client-config"))
        texts, socket = config["addresses"], config.get("socket")
    elif not texts:
        raise ClusterUnreachable(f'no node is known\nhint: {LOGIN_HINT}, or name a node: Client("HOST:PORT")')
    addresses = [parse_address(text, token, is_for_all=bool(given)) for text in texts]
    return Settings(addresses, token, socket, ",".join(named) or None, bool(given))


def has_ssh_hosts(token: Token | None) -> bool:
    """Whether `flockwork add` or `flockwork login --ssh` has stored hosts of the token's cluster."""
    folder = state_folder()
    return token is not None and folder is not None and (folder / f"ssh-hosts-{token.cluster.hex()}.json").exists()


def named_addresses(addr: str | None) -> Sequence[str]:
    """Returns the addresses that the user has named: in the argument, the environment or the settings file."""
    named = addr or os.environ.get("FLOCKWORK_ADDR") or _addresses_of_file()
    return named.split(",") if isinstance(named, str) else named


def parse_address(text: str, token: Token | None, *, is_for_all: bool) -> Address:
    """Reads `HOST` or `HOST:PORT`, perhaps after `http://` or `https://`.

    With a token, the default is HTTPS. Unless `is_for_all` is set, a node of this machine that the token does not name
    is an exception. So a user who has logged in elsewhere can still use a local cluster.
    """
    if re.search("fw[ti]_[a-z2-7]{20}", text):
        # A name server would get the secret.
        raise FlockworkError("the address is a token or an invite\nhint: write Client(token=...)")
    parts = _ADDRESS.fullmatch(text.strip())
    try:
        if parts is None or int(parts[3] or 0) > 65535:
            raise ValueError(text)
        scheme, name, port = parts[1], parts[2], int(parts[3] or DEFAULT_PORT)
        host = str(ipaddress.IPv6Address(name[1:-1])) if name[0] == "[" else name.encode("idna").decode()
    except ValueError:
        hint = "write HOST:PORT, for instance 127.0.0.1:7070; separate several by commas"
        raise FlockworkError(f"`{text}` is not the address of a node\nhint: {hint}") from None
    if scheme == "https" and token is None:
        raise FlockworkError(f"{text} needs a token\nhint: run `python -m flockrun login`, or set FLOCKWORK_TOKEN")
    # `localhost` can also mean `::1`, where a program of another user may listen on the port of the node.
    plain = Address("127.0.0.1" if host == "localhost" else host, port, False)
    applies = token is not None and (is_for_all or not plain.is_loopback or f"{name}:{port}" in token.addresses)
    return Address(plain.host, port, scheme == "https" if scheme else applies)


def store_token(token: Token | None) -> None:
    """Stores the token for later clients and for the command line. `None` removes it."""
    folder = state_folder()
    if folder is None:
        raise FlockworkError("the login has no place: neither XDG_STATE_HOME nor the home directory is set")
    try:
        if token is None:
            (folder / "login").unlink(missing_ok=True)
        else:
            write_private(folder / "login", token.text().encode())
    except OSError as error:
        raise FlockworkError(f"cannot change the login: {error}") from None


def has_own_token() -> bool:
    """Whether `flockwork add` or `flockwork login --ssh` has made a token for this machine."""
    folder = state_folder()
    return folder is not None and (folder / "own-token").exists()


def decode_text(content: bytes) -> str:
    """Reads UTF-8, or UTF-16 with a byte order mark, as editors and PowerShell write them."""
    return content.decode("utf-16" if content[:2] in (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE) else "utf-8-sig")


def stored_token() -> Token | None:
    """Returns the token of the last login. A damaged file counts as none."""
    folder = state_folder()
    try:
        return Token.parse((folder / "login").read_text("utf-8")) if folder else None
    except (OSError, ValueError, FlockworkError):
        return None


def _addresses_of_file() -> str | list[str]:
    named, folder = os.environ.get("FLOCKWORK_CONFIG"), user_folder("XDG_CONFIG_HOME", ".config")
    path = Path(named) if named else folder and folder / "config.toml"
    if path is None or not named and not os.path.exists(path):
        return []
    if sys.version_info >= (3, 11):
        import tomllib
    else:
        import tomli as tomllib
    try:
        settings = tomllib.loads(re.sub("\r\n?", "\n", decode_text(path.read_bytes())))
        if unknown := settings.keys() - set(_SETTINGS):
            raise ValueError(f"unknown setting `{min(unknown)}`, expected one of `{'`, `'.join(_SETTINGS)}`")
        addr = settings.get("addr", [])
        if isinstance(addr, str) or isinstance(addr, list) and all(isinstance(text, str) for text in addr):
            return addr
        raise ValueError("`addr` must be an address, or a list of addresses")
    except (OSError, ValueError) as error:
        raise FlockworkError(f"cannot use the settings file {path}: {error}") from None

"""Asks the kernel which OS user listens on a port of this machine, as `ss` does.

If a node stops, the job of another person can take its port. It would get the requests, and this package would
unpickle its answers.
"""

from __future__ import annotations

import ipaddress
import os
import socket
import struct
import sys
from urllib.parse import urlsplit

NETLINK_SOCK_DIAG = 4
SOCK_DIAG_BY_FAMILY = 20
LOOPBACK_INTERFACE = 1
# The place of `idiag_uid` in the answer.
USER_OFFSET = 80


def own_users() -> set[int]:
    """Returns the users whose programs always get requests: root, and the user of this process."""
    if sys.platform != "linux":
        return set()
    return {0, os.geteuid()}


def user_of_listener(url: str) -> int | None:
    """Returns the user id of the program that answers at `http://IP:PORT`. `None` if this machine shows none."""
    if sys.platform != "linux":
        return None  # no node runs on this machine
    parts = urlsplit(url)
    try:
        ip = ipaddress.ip_address(parts.hostname or "")
        family = socket.AF_INET if ip.version == 4 else socket.AF_INET6
        # `struct inet_diag_req_v2`. No connection has the remote port 0, so the kernel finds the listener.
        query = struct.pack("=BBxxi", family, socket.IPPROTO_TCP, -1)
        query += struct.pack("!HH16s16s", parts.port or 80, 0, ip.packed, ip.packed)
        query += struct.pack("=Iq", LOOPBACK_INTERFACE, -1)
        with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, NETLINK_SOCK_DIAG) as kernel:
            kernel.send(struct.pack("=IHH8x", 16 + len(query), SOCK_DIAG_BY_FAMILY, 1) + query)
            answer = kernel.recv(512, socket.MSG_DONTWAIT)
    except (OSError, ValueError):
        return None
    (kind,) = struct.unpack_from("=H", answer, 4)
    return struct.unpack_from("=I", answer, USER_OFFSET)[0] if kind == SOCK_DIAG_BY_FAMILY else None

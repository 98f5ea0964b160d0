"""Sends a request to the nodes of a cluster, one after the other, until one answers.

- Any node answers for the whole cluster. A request goes first to the node that answered last.
- With a token, the client learns the addresses of further nodes. So it outlives the nodes that the token names.
- Through SSH, a connection has one node. If that fails, the client reads its settings again, which finds another way.
- Without a token, the client keeps to the OS users whose programs listened at its first answer.
"""

from __future__ import annotations

import contextlib
import random

from .errors import ClusterUnreachable, FlockworkError
from .listeners import own_users, user_of_listener
from .program import installed_program
from .seen import SEEN_HEADER
from .settings import Address, Settings, has_ssh_hosts, parse_address
from .transport import Endpoint, NoAnswer, Request, Response

# The number of further nodes that a client remembers. Each one that it cannot reach delays an error by some seconds.
MAX_LEARNED = 8


class Busy(ClusterUnreachable):
    """No node has taken the request, but one may do so soon."""


class Behind(Busy):
    """A node knows less than the client has seen. That ends when the absent nodes return, or are forgotten."""


class Connection:
    """The nodes of a cluster. `earlier` is the connection that this one replaces."""

    def __init__(self, settings: Settings, earlier: Connection | None) -> None:
        self._settings = settings
        self._has_answer: bool = earlier is not None and earlier._has_answer
        self._learned: list[Address] = earlier._learned if earlier and earlier._settings == settings else []
        if earlier is not None and earlier._has_answer:
            self._node_users: set[int | None] = earlier._node_users
        else:
            self._node_users = {*own_users(), *(user_of_listener(str(address)) for address in settings.addresses)}
        self._endpoints = [self._endpoint(address) for address in dict.fromkeys(settings.addresses + self._learned)]
        self._knows_nodes = False

    def close(self) -> None:
        for endpoint in self._endpoints:
            endpoint.close()

    async def send(self, request: Request, *, stream: bool) -> Response:
        """Returns the first answer. With `stream`, the body of a successful one is not read yet."""
        failures, error = [], ClusterUnreachable
        for endpoint in list(self._endpoints):
            try:
                response = await endpoint.send(request)
                if not stream or response.status >= 300:
                    await response.read()
            except NoAnswer as cause:
                failures.append(f"{endpoint.address} ({cause})")
                self._knows_nodes = False
                continue
            if response.status in (429, 503):
                failures.append(f"{endpoint.address} ({message_of(response)})")
                error = Behind if error is Behind or _is_behind(response) else Busy
                continue
            self._has_answer = True
            if failures:
                self._endpoints.sort(key=lambda other: other is not endpoint)
            reaches_others = endpoint.address.is_https and self._settings.socket is None
            if reaches_others and not self._knows_nodes and response.status < 300:
                try:
                    await self._learn_nodes(endpoint)
                except BaseException:
                    response.close()
                    raise
            return response
        if error is Behind:
            raise Behind(f"no node has the job's latest state: {'; '.join(failures)}")
        if has_ssh_hosts(self._settings.token) and installed_program() is None:
            hint = "the way through SSH needs the program flockwork: install the wheel of flockrun for Linux"
        elif any(address.is_https for address in self._settings.addresses):
            hint = "check the network, or name another node of the token's cluster: Client(\"HOST:PORT\")"
        else:
            hint = "`flockwork up` starts a cluster"
        raise error(f"no node answers: {'; '.join(failures) or 'none runs on this machine'}\nhint: {hint}")

    async def _learn_nodes(self, source: Endpoint) -> None:
        """Asks a node for the others. Each of them must prove that it belongs to the cluster, like the first."""
        self._knows_nodes = True
        named = self._settings.addresses
        try:
            response = await source.send(Request("GET", "/v1/nodes", {}, b"", timeout=5))
            await response.read()
            nodes = [node for node in response.json()["nodes"] if node["state"] not in ("down", "left")]
        except (NoAnswer, ValueError, KeyError):
            self._knows_nodes = False
            return
        found = set()
        for node in nodes:
            with contextlib.suppress(FlockworkError):
                found.add(parse_address(f"https://{node['addresses']['http']}", self._settings.token, is_for_all=True))
        # A loopback address is that of this machine only if the whole cluster is here.
        is_here = all(address.is_loopback for address in named)
        others = [address for address in found if address not in named and (is_here or not address.is_loopback)]
        self._learned = random.SystemRandom().sample(others, min(len(others), MAX_LEARNED))
        known = {endpoint.address: endpoint for endpoint in self._endpoints}
        wanted = dict.fromkeys([source.address, *named, *self._learned])
        self._endpoints = [known.pop(it) if it in known else self._endpoint(it) for it in wanted]
        for endpoint in known.values():
            endpoint.close()

    def _endpoint(self, address: Address) -> Endpoint:
        users, settings = self._node_users, self._settings
        return Endpoint(address, settings.token, lambda it: user_of_listener(str(it)) in users, settings.socket)


def _is_behind(response: Response) -> bool:
    try:
        return bool(response.json()["error"]["field"] == SEEN_HEADER)
    except (ValueError, LookupError, TypeError):
        return False


def message_of(response: Response) -> str:
    """Returns the error of an answer as text."""
    try:
        answer = response.json()
        error = (answer["jobs"][0] if "jobs" in answer else answer)["error"]
        return f"{error['message']}\nhint: {error['hint']}" if error.get("hint") else str(error["message"])
    except (ValueError, LookupError, TypeError, AttributeError):
        if response.status == 413:
            return "a proxy limits the size of requests (413)\nhint: for nginx, set `client_max_body_size 0;`"
        return f"the node answered {response.status}"

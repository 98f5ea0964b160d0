"""Draws the events in the life of a small cluster. A random seed always gives the same ones."""

import random
from dataclasses import dataclass
from enum import Enum

HOSTS = range(1, 6)
SEED_HOST = 1
EVENTS_PER_LIFE = 6


class Kind(Enum):
    JOIN = "start"  # with the old data, if the host has any
    STOP = "stop"
    KILL = "cut the power of"
    REINSTALL = "stop, erase and start"
    REPLACE = "cut the power of, erase and start"
    DRAIN = "drain and stop"
    FORGET = "forget"
    MOVE = "give a new address to"
    POWER_FAILURE = "cut and restore the power of"


@dataclass(frozen=True)
class Event:
    kind: Kind
    hosts: list[int]

    def __str__(self) -> str:
        return f"{self.kind.value} {' '.join(map(name, self.hosts))}"


def name(host: int) -> str:
    return f"n{host}"


def draw(seed: int) -> list[Event]:
    """Returns the first start and the events after it. At least one node runs after each."""
    rng = random.Random(seed)

    def some(hosts: set[int], most: int) -> list[int]:
        return rng.sample(sorted(hosts), rng.randint(1, min(most, len(hosts))))

    running = set(HOSTS[: rng.randint(2, len(HOSTS))])
    absent: set[int] = set()
    events = [Event(Kind.JOIN, rng.sample(sorted(running), len(running)))]
    while len(events) <= EVENTS_PER_LIFE:
        kind = rng.choice([*Kind, Kind.JOIN, Kind.KILL])
        match kind:
            case Kind.JOIN if len(running) < len(HOSTS):
                hosts = some(set(HOSTS) - running, 3)
                running.update(hosts)
                absent.difference_update(hosts)
            case Kind.STOP | Kind.KILL | Kind.DRAIN if len(running) > 1:
                hosts = some(running, 1 if kind is Kind.DRAIN else len(running) - 1)
                running.difference_update(hosts)
                absent.update(hosts)
            case Kind.REINSTALL | Kind.REPLACE if len(running) > 1:
                # The seed is the hard case, because it knows no other address.
                hosts = [SEED_HOST] if SEED_HOST in running and rng.random() < 0.4 else some(running, 1)
            case Kind.FORGET if absent:
                hosts = some(absent, len(absent))
                absent.difference_update(hosts)
            case Kind.MOVE:
                hosts = some(running, 1)
            case Kind.POWER_FAILURE:
                hosts = rng.sample(sorted(running), len(running))
            case _:
                continue
        events.append(Event(kind, hosts))
    return events

"""Arenas that messages are sent from are used again, and only a few idle ones are kept."""

from __future__ import annotations

from typing import Any

from nnlo.comm.base import SendRequest
from nnlo.roles.server.send_buffers import KEPT_SPARES, MAX_PROBES, SendBufferPool


class Flight(SendRequest):
    ready = False


def ring() -> tuple[SendBufferPool, list[Any]]:
    """A ring, and all arenas that it has made."""
    made: list[Any] = []

    def make() -> Any:
        made.append(object())
        return made[-1]

    return SendBufferPool(make), made


def leave(of: SendBufferPool) -> Flight:
    """Send a message."""
    pinned, flight = of.acquire(), Flight()
    pinned.sends.append(flight)
    of.release(pinned)
    return flight


def test_no_arena_in_flight_is_written_to() -> None:
    own, made = ring()
    flights = [leave(own) for _ in range(3 * MAX_PROBES)]
    assert len(made) == 3 * MAX_PROBES
    flights[5].ready = True
    found = [own.acquire() for _ in range(4)]
    assert [one.arena for one in found if one.arena in made[: 3 * MAX_PROBES]] == [made[5]]
    assert len({id(one.arena) for one in found}) == 4


def test_memory_is_bounded_even_if_one_message_never_arrives() -> None:
    own, made = ring()
    flights = [leave(own) for _ in range(20)]
    for _ in range(500):
        flights.append(leave(own))
        flights[-20].ready = True
    assert len(made) < 20 + 2 * MAX_PROBES


def test_after_a_burst_few_idle_arenas_stay() -> None:
    own, _ = ring()
    for flight in [leave(own) for _ in range(100)]:
        flight.ready = True
    for _ in range(100):
        leave(own).ready = True
    assert len(own._spare) <= KEPT_SPARES + 1

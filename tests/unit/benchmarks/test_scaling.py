"""The benchmark of one master: prices from figures, forecasts from prices, tables from both."""

from __future__ import annotations

from typing import Any

import pytest
import torch

from nnlo.comm.messages import BatchedHeader, Header, Kind
from nnlo.topology import Topology

NAMES = (
    "helpers.vector",
    "helpers.launch",
    "helpers.turns",
    "helpers.paired",
    "helpers.cores",
    "helpers.scaling_ranks",
    "helpers.scaling_forecast",
    "helpers.scaling_report",
    "studies.master_scaling",
    "studies.two_sites_forecast",
)


def spent(workers: float, master: float = 200, relays: float = 0, rows: float = 1) -> dict[str, float]:
    return {"rate": 1000, "master": master, "relays": relays, "workers": workers, "rows": rows}


def test_prices_are_what_was_spent(parts: dict[str, Any]) -> None:
    """In microseconds: of 1,000 an exchange 800 are spent by cores, so that each of two messages takes 100 more."""
    prices_of = parts["scaling_forecast"].prices_of
    busy, relayed = spent(700, 250), (spent(0, 300, 450), spent(0, 150, 250, rows=4))
    found = prices_of(spent(600), busy, spent(700 + 7 * 400), relayed)
    each = {name: pytest.approx(1e-6 * value) for name, value in vars(prices_of(spent(600))).items()}
    assert each.keys() == vars(found).keys()
    crowded = prices_of(spent(600), busy, crowd=(2.0, 8.0, spent(900, 250)))
    whole = [sum(vars(crowded.among(ranks))[name] for name in ("batch", "exchange")) for ranks in (0.5, 1, 2, 4, 8)]
    assert whole == pytest.approx([600e-6, 600e-6, 700e-6, 800e-6, 900e-6])
    costs = dict(vars(found))
    assert (costs.pop("ranks"), costs.pop("crowding")) == (1, 0)
    assert costs == {
        name: pytest.approx(1e-6 * value)
        for name, value in {
            "batch": 400, "exchange": 300, "master": 250, "wake": 100,
            "head": 200, "row": 100, "relay": 450 - 550 / 3, "relay_row": 550 / 3,
        }.items()
    }  # fmt: skip


class Idling:
    """Four workers behind a master in between. For each batch, a process takes 2 ms times its id."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, ranks: Any) -> None:
        self.done = 0
        monkeypatch.setattr(ranks, "spent", lambda pid: 2.0 * self.done * pid)
        monkeypatch.setattr(ranks, "idle", lambda: 0.0)

    def pids(self) -> list[int]:
        return [1, 10, 100, 100, 100, 100]

    def samples(self) -> int:
        return self.done

    def run(self, seconds: float) -> float:
        self.done += 400
        return 1.0


def test_core_times_are_told_by_the_update(parts: dict[str, Any], monkeypatch: pytest.MonkeyPatch) -> None:
    ranks = parts["scaling_ranks"]
    setting = ranks.Setting(options={"sync_every": 8, "synchronous": True}, masters=2)
    tally = ranks.Tally(Idling(monkeypatch, ranks), 4, setting)
    tally.turn()
    tally.turn()
    found = tally.figures()
    found.pop("others")
    assert found == {"rate": 400, "master": 16_000, "relays": 160_000, "workers": 6_400_000, "rows": 4}


@pytest.mark.sampled(2)
@pytest.mark.parametrize(("workers", "rate"), [(1, 500), (4, 1000), (8, 1000)])
@pytest.mark.slow
def test_a_master_is_busy_at_its_price(parts: dict[str, Any], workers: int, rate: float) -> None:
    """A millisecond for an update, and one for a batch."""
    forecast, ranks = parts["scaling_forecast"], parts["scaling_ranks"]
    prices = forecast.Prices(batch=1e-3, exchange=0.0, master=1e-3, wake=0.0)
    machine = forecast.Machine(workers + 1)
    assert forecast.forecast(workers, ranks.Setting(), prices, machine) == pytest.approx(rate, rel=0.02)


@pytest.mark.slow
def test_ranks_share_what_cores_there_are(parts: dict[str, Any]) -> None:
    """Each batch takes four milliseconds in all, and there is a core and a half."""
    forecast, ranks = parts["scaling_forecast"], parts["scaling_ranks"]
    prices = forecast.Prices(batch=3e-3, exchange=0.0, master=1e-3, wake=0.0)
    found = forecast.forecast(8, ranks.Setting(), prices, forecast.Machine(1.5))
    assert found == pytest.approx(1.5 / 4e-3, rel=0.02)


def test_what_a_message_costs_by_who_handles_it(parts: dict[str, Any]) -> None:
    """A head, two masters and two workers behind each: rows that are told count, others do not."""
    forecast = parts["scaling_forecast"]
    prices = forecast.Prices(1.0, 2.0, 4.0, 0.0, head=8.0, row=16.0, relay=32.0, relay_row=64.0)
    handling = forecast.Handling(prices, Topology.of(7, 3), 1000)
    memory = torch.zeros(handling.rows.end, dtype=torch.uint8)
    header = Header(Kind.UPDATE, nbytes=len(memory))
    BatchedHeader(header, (None, Header(Kind.UPDATE, count=1)), handling.rows).write(memory.numpy().data)
    assert handling(0, memory) == (8.0 + 16.0) / 2
    assert handling(1, memory) == 32.0 / 2
    below = torch.zeros(handling.plain, dtype=torch.uint8)
    assert [handling(peer, below) for peer in (1, 2)] == [64.0 / 2, 2.0 / 2]
    assert forecast.Handling(prices, Topology.of(3), 1000)(0, below) == 4.0 / 2


def test_so_many_ranks_divide(parts: dict[str, Any]) -> None:
    scaling = parts["master_scaling"]
    for ranks in scaling.RANKS:
        for workers, setting in scaling.shapes(ranks).values():
            assert Topology.of(ranks, setting.masters).workers == workers


def test_the_tables(parts: dict[str, Any]) -> None:
    report = parts["scaling_report"]
    row = {"name": "2 workers", "measured": 1000.0, "error": 0.1, "forecast": 1100.0, "known": False}
    rows = [row, {**row, "forecast": 800.0}, {**row, "known": True}]
    lines = report.compared(rows).splitlines()[2:]
    assert lines[0] == "| 2 workers | 1,000 | 1.10 ±0.11 | within 15 % |"
    assert [line.split(" | ")[-1] for line in lines[1:]] == ["misses |", "costs are from here |"]
    crossed = [{"ranks": 4, "name": name, "forecast": 75.0, "ideal": 300.0} for name in ("one master", "tree")]
    assert report.crossed(crossed, "ranks").splitlines()[2] == "| 4 | 75 (25 %) | 75 (25 %) |"


def test_a_worker_behind_a_slow_link_waits_for_it(parts: dict[str, Any], monkeypatch: pytest.MonkeyPatch) -> None:
    """One of two: 4 MB travel 32 ms at 1 Gbit/s, each way, and the sites are 10 ms apart."""
    monkeypatch.setattr("sys.argv", ["two_sites_forecast.py", "--workers", "2", "--parameters", "1000000"])
    found = parts["two_sites_forecast"].forecast(parts["two_sites_forecast"].arguments(), {})
    assert found == pytest.approx(1 / 0.1 + 1 / (0.1 + 2 * 0.032 + 2 * 0.01), rel=0.1)

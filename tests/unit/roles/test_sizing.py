"""The costs by which a dry run advises servers are those that the benchmark has measured."""

import re
from pathlib import Path
from types import SimpleNamespace

import pytest

from nnlo.roles.shards.sizing import SECONDS_PER_PARAMETER, SECONDS_PER_UPDATE, advise_servers, least_update_seconds

DOCS = Path(__file__).parents[3] / "docs"
#: The job of benchmarks/studies/parameter_servers_forecast.py.
PARAMETERS, WORKERS, SECONDS = 25_000_000, 256, 0.2


def test_the_docs_have_the_same_costs():
    page = " ".join((DOCS / "benchmarks.md").read_text().split())
    fixed, each = re.search(r"([\d.]+) ms, and ([\d.]+) ns for each parameter", page).groups()
    assert (float(fixed) / 1e3, float(each) / 1e9) == pytest.approx((SECONDS_PER_UPDATE, SECONDS_PER_PARAMETER))


@pytest.mark.parametrize(("servers", "updates_per_second"), [(1, 16), (16, 215), (128, 901)])
def test_the_costs_give_the_benchmarks_forecast(servers, updates_per_second):
    assert WORKERS / least_update_seconds(PARAMETERS, WORKERS, servers) == pytest.approx(updates_per_second, rel=0.05)


@pytest.mark.parametrize(("workers", "keeps_up"), [(8, True), (64, True), (WORKERS, False)])
def test_the_advised_servers_keep_up_if_any_can(workers, keeps_up):
    nbytes = 4 * PARAMETERS
    wire = SimpleNamespace(update_bytes=nbytes, reply_bytes=nbytes, layout=SimpleNamespace(numel=PARAMETERS))
    servers = advise_servers(wire, workers, SECONDS, 100e9 / 8)
    assert (least_update_seconds(PARAMETERS, workers, servers) <= SECONDS) == keeps_up
    assert least_update_seconds(PARAMETERS, workers, servers // 2) > 0.7 * SECONDS

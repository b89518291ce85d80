"""The rows of the table of a search's everyday choices that need one process. `bodies_search_table` has the others."""

from itertools import combinations, product
from pathlib import Path

import pytest

from nnlo.adapter import select_backend
from nnlo.errors import OptionsError
from tests.combinations.search_rows import call_search, check_row, run_driver, write_inputs
from tests.combinations.search_table import CHOICES, PLAIN_ROW, REFUSED, TABLE, name_row

select_backend()


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def test_the_rows_have_every_pair_that_is_not_refused():
    for first, second in combinations(CHOICES, 2):
        refused = {(one[1], other[1]) for one, other in REFUSED if (one[0], other[0]) == (first, second)}
        assert {(row[first], row[second]) for row in TABLE} == set(product(CHOICES[first], CHOICES[second])) - refused


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("row", [row for row in TABLE if row["ranks"] == "one_process"], ids=name_row)
def test_a_complete_trial_is_the_same_training(row):
    write_inputs(row)
    check_row(row)


@pytest.mark.parametrize("pair", REFUSED, ids=lambda pair: name_row(dict(pair)))
def test_the_other_pairs_are_refused_at_the_start(pair):
    row = PLAIN_ROW | dict(pair)
    write_inputs(row)
    code, errors = run_driver(row)
    assert code == 2
    assert REFUSED[pair] in errors
    assert not Path("net_search").exists()
    with pytest.raises(OptionsError, match="fold"):
        call_search(row, None)


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize("folds", ["samples", "files"])
def test_the_files_of_val_data_join_the_folds(folds):
    row = PLAIN_ROW | {"folds": folds}
    write_inputs(row)
    check_row(row)


@pytest.mark.slow
def test_a_keras_model_without_input_is_scored_on_the_test_data():
    row = PLAIN_ROW | {"model": "keras_without_input", "tests": True}
    write_inputs(row)
    check_row(row)

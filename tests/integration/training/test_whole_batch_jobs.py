"""Random jobs whose loss, BatchNorm or `collate_fn` needs the global batch. NNLO_TEST_JOBS=500 runs more seeds."""

import os

import numpy as np
import pytest

from nnlo.comm.costs import Costs, Fault, FaultKind
from nnlo.comm.virtual import VirtualWorld
from tests.support.random_shares import shares_at_random
from tests.support.split_cases import FIXED, FORMS, WholeBatchCase, assert_same_training, assert_same_weights


@pytest.mark.sampled(1)
@pytest.mark.parametrize("seed", range(int(os.environ.get("NNLO_TEST_JOBS", len(FORMS)))))
def test_a_job_with_shares_resumes_at_another_size_as_one_process(seed, tmp_path):
    case = WholeBatchCase(seed, tmp_path)
    case.write_file()
    alone = case.fit(None)
    rng = np.random.default_rng(seed)
    first, second = rng.permutation([2, 3, 5])[:2].tolist()
    options = case.interrupt(VirtualWorld(1 + first), batch_shares=rng.integers(1, 4, first).tolist())
    resumed = case.fit(VirtualWorld(1 + second), batch_shares=rng.integers(1, 4, second).tolist(), **options)
    assert resumed[1]["restored"]
    assert_same_training(resumed, alone)
    if case.form in FIXED:
        assert_same_weights(resumed[0], case.train_plainly())


@pytest.mark.sampled(2)
@pytest.mark.parametrize("seed", range(int(os.environ.get("NNLO_TEST_JOBS", "5"))))
def test_a_job_whose_shares_change_outlives_a_worker(seed, tmp_path):
    case = WholeBatchCase(seed, tmp_path)
    case.write_file()
    fault = Fault(1 + seed % 3, 1 + seed % 5, FaultKind.DIE)
    with shares_at_random(seed):
        result = case.fit(VirtualWorld(4, costs=Costs(compute=1e-3, notice=0.02), faults=[fault]), batch_shares="auto")
    assert result[1]["lost"]
    assert_same_training(result, case.fit(None))

"""Stratified folds: the shares of scikit-learn, disjoint, whole, and read in few pieces."""

import numpy as np
import pytest
from sklearn.model_selection import StratifiedKFold

from nnlo.data.fold import StratifiedFold
from nnlo.data.index import SampleIndex
from nnlo.data.partition import SampleSubset
from nnlo.errors import DataError


def hold_out(classes, counts, folds, seed=0, scatters=False, files=None):
    index = SampleIndex.of(files or [str(number) for number in range(len(counts))], counts)
    return np.array([StratifiedFold(k, folds).find_held_out(index, classes, seed, scatters) for k in range(folds)])


@pytest.mark.filterwarnings("ignore:The least populated class")
@pytest.mark.parametrize("scatters", [False, True])
@pytest.mark.parametrize("folds", [5, 2, 7])
def test_each_fold_has_the_shares_of_scikit_learn(folds, scatters):
    classes = np.random.default_rng(folds).permutation(np.repeat([0, 1, 4, 5], [701, 93, 8, 1]))
    masks = hold_out(classes, [400, 0, 3, 400], folds, scatters=scatters)
    assert (masks.sum(0) == 1).all()
    for mask, (_, rows) in zip(masks, StratifiedKFold(folds).split(classes, classes), strict=True):
        assert sorted(classes[mask]) == sorted(classes[rows])
    assert (masks != hold_out(classes, [400, 0, 3, 400], folds, seed=1, scatters=scatters)).any()


def test_a_repeated_file_holds_out_the_same_samples():
    masks = hold_out(np.arange(90) % 2, [30, 30, 30], 3, files=["a", "b", "a"])
    assert (masks[:, :30] == masks[:, 60:]).all()
    assert (masks.sum(1) == 30).all()


def test_a_file_of_mixed_classes_is_read_in_runs():
    mask = hold_out(np.random.default_rng(0).integers(0, 2, 200_000), [200_000], 5)[0]
    spans = SampleSubset.where(SampleIndex.of(["0"], [200_000]), mask).spans(0)
    assert len(spans) < mask.sum() / 3


def test_labels_that_are_all_different_are_refused():
    with pytest.raises(DataError, match="--fold-by stratified: no class has a sample for each of 3 folds"):
        hold_out(np.arange(30), [30], 3)

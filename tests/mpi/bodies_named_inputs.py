"""A `load_data` that returns a dict of inputs gives the results of one that returns a list."""

from contextlib import chdir

import numpy as np
import pytest
import torch

import nnlo
from nnlo.errors import DataError
from tests.mpi.bodies import bodies_test
from tests.support.rank_files import shared_folder

test = bodies_test(ranks=(1, 3), seconds=60, others=())


def make_arrays(file):
    rng = np.random.default_rng(int(file))
    tracks, jets = rng.normal(size=(2, 12, 3))
    return tracks, jets, (tracks[:, 0] > jets[:, 1]).astype(np.int64)


class Listed(nnlo.Data):
    def load_data(self, file):
        tracks, jets, labels = make_arrays(file)
        return [tracks, jets], labels


class Named(nnlo.Data):
    """Each file gives its keys in another order; one also has its labels in the dict."""

    def load_data(self, file):
        tracks, jets, labels = make_arrays(file)
        if file == "1":
            return {"jets": jets, "tracks": tracks}, labels
        if file == "2":
            return {"jets": jets, "labels": labels, "tracks": tracks}
        if file == "9":
            return {"hits": jets, "tracks": tracks}, labels
        return {"tracks": tracks, "jets": jets}, labels


class ByKeywords(torch.nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.linear = torch.nn.Linear(6, 2)

    def forward(self, tracks, jets):
        return self.linear(torch.cat([tracks, jets], 1))


class ByValues(ByKeywords):
    def forward(self, inputs):
        return super().forward(*inputs.values())


def open_data(cls, files="012"):
    data = cls(6)
    data.set_file_names(list(files))
    return data


def list_results(comm, model, cls, options):
    history = nnlo.fit(model, open_data(cls), epochs=2, seed=0, verbose=False, comm=comm, **options)
    score = nnlo.evaluate(model, open_data(cls), comm=comm)["loss"]
    return [history["epochs"][-1]["val_loss"], score, *model.linear.weight.flatten().tolist()]


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("model", "case"), [("values", "val_data"), ("keywords", "split"), ("values", "micro")])
def body_a_dict_trains_and_scores_as_a_list(comm, model, case):
    def choose_options(cls):
        if case == "val_data":
            return {"val_data": open_data(cls, "12"), "mode": "allreduce"}
        if case == "split":
            return {"train_split": 0.75, "split_batches": True}
        return {"train_split": 0.75, "mode": "allreduce", "micro_batch": 2, "class_weights": "balanced"}

    with shared_folder(comm) as folder, chdir(folder):
        module = ByKeywords() if model == "keywords" else ByValues()
        named = list_results(comm, module, Named, choose_options(Named))
        assert named == list_results(comm, ByKeywords(), Listed, choose_options(Listed))


def body_a_prediction_gets_the_dict(comm):
    arrays = [torch.tensor(np.concatenate(parts)).float() for parts in zip(*map(make_arrays, "012"), strict=True)]
    for model in (ByKeywords(), ByValues()):
        predicted = nnlo.predict(model, open_data(Named), comm=comm)
        if comm.rank == 0:
            torch.testing.assert_close(predicted, ByKeywords()(*arrays[:2]).detach())


def body_other_keys_in_one_file_are_refused(comm):
    with pytest.raises(DataError, match="9: has the inputs hits, tracks, while 0 has the inputs tracks, jets"):
        nnlo.fit(ByKeywords(), open_data(Named, "09"), epochs=1, verbose=False, comm=comm)

"""In `fit`, fixed micro-batches give the same weights on any ranks, and graphs give those of plain torch."""

import h5py
import pytest
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from nnlo.comm.costs import Costs, Fault, FaultKind
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import OptionsError
from tests.support import loops
from tests.support.micro_data import (
    BATCH,
    FIXED,
    MICRO_BATCH,
    RANDOM_LOADERS,
    Graphs,
    X,
    Y,
    build_model,
    build_random_model,
    graph_loss,
    join_graphs,
)
from tests.support.random_shares import shares_at_random
from tests.support.split_cases import Stream, assert_same_weights

TRAINING = {"optimizer": loops.momentum_sgd, "scheduler": loops.halving, "epochs": 2, "verbose": False}


def fit_fixed(world, data, **options):
    model = build_random_model()
    history = nnlo.fit(model, data, comm=world, **TRAINING | FIXED | options)
    return model.state_dict(), history


@pytest.mark.parametrize("form", ["samples", "processes", "stream"])
def test_three_workers_train_as_one(form):
    expected, _ = fit_fixed(None, RANDOM_LOADERS[form]())
    assert_same_weights(fit_fixed(VirtualWorld(4), RANDOM_LOADERS[form]())[0], expected)


def test_whole_batches_are_collated_alike():
    expected, _ = fit_fixed(None, RANDOM_LOADERS["collate_fn"](), collate_whole=True)
    assert_same_weights(fit_fixed(VirtualWorld(4), RANDOM_LOADERS["processes"](), collate_whole=True)[0], expected)


def test_files_train_alike_with_idle_workers(tmp_path):
    path = tmp_path / "samples.h5"
    with h5py.File(path, "w") as file:
        file["features"] = X.numpy()
        file["labels"] = Y.numpy()
    weights, history = fit_fixed(VirtualWorld(6), str(path), batch=BATCH)
    assert_same_weights(weights, fit_fixed(None, str(path), batch=BATCH)[0])
    assert sum("4 micro-batches on 5 workers take 43 % longer" in text for text in history["warnings"]) == 1


def test_a_batch_may_have_fewer_samples_than_there_are_workers():
    loader = DataLoader(TensorDataset(X[:6], Y[:6]), 2)
    assert_same_weights(fit_fixed(VirtualWorld(4), loader)[0], fit_fixed(None, loader)[0])


def test_a_run_resumes_with_changing_shares_and_loses_a_worker(tmp_path):
    loader = RANDOM_LOADERS["collate_fn"]()
    fit_fixed(VirtualWorld(3), loader, checkpoint=tmp_path, epochs=1)
    world = VirtualWorld(4, costs=Costs(compute=1e-3, notice=0.02), faults=[Fault(1, 2, FaultKind.DIE)])
    with shares_at_random(0):
        weights, history = fit_fixed(world, loader, restore=tmp_path, batch_shares="auto", epochs=4)
    assert history["restored"] and history["lost"]
    expected, _ = fit_fixed(None, loader, epochs=4)
    expected["1.num_batches_tracked"] += 1  # BatchNorm counts the step that is repeated after the loss
    assert_same_weights(weights, expected)


@pytest.mark.parametrize(
    ("ranks", "processes", "options"), [(0, 0, {}), (4, 1, {"split_batches": True}), (4, 0, FIXED)]
)
def test_graphs_train_and_validate_as_in_plain_torch(ranks, processes, options):
    loader = DataLoader(Graphs(), BATCH, collate_fn=join_graphs, num_workers=processes)
    sizes = []

    def step(model, batch):
        sizes.append(len(batch[2]))
        return graph_loss(model, batch)

    model = build_model()
    world = VirtualWorld(ranks) if ranks else None
    history = nnlo.fit(
        model, loader, loader, step=step, comm=world, **TRAINING | {"micro_batch": MICRO_BATCH} | options
    )
    assert_same_weights(model.state_dict(), loops.train(loops.Alone(), build_model(), loader, loss=graph_loss))
    assert max(sizes) == MICRO_BATCH
    assert history["validations"][-1]["val_loss"] == pytest.approx(
        graph_loss(model, join_graphs(list(Graphs()))).item(), rel=1e-6
    )


def test_a_stream_of_graphs_is_refused():
    loader = DataLoader(Stream(list(Graphs())), BATCH, collate_fn=lambda graphs: join_graphs(list(map(dict, graphs))))
    with pytest.raises(OptionsError, match="cannot cut the batches of a stream"):
        nnlo.fit(build_model(), loader, step=graph_loss, micro_batch=MICRO_BATCH, **TRAINING)

"""By default, the workers share each batch; some options, data and stored runs name Downpour instead."""

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import OptionsError
from nnlo.model import load_model
from nnlo.optimize import optimize
from nnlo.resolve.training import ResolvedConfig, training_options

_GENERATOR = torch.Generator().manual_seed(0)
X = torch.randn(44, 6, generator=_GENERATOR, dtype=torch.float64)
Y = X[:, :3].argmax(1)
BATCH = 11


def network():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(6, 5), nn.Tanh(), nn.Linear(5, 3)).double()


def loader():
    return DataLoader(TensorDataset(X, Y), BATCH)


class Builder(nnlo.ModelBuilder):
    def build_model(self):
        return network()


def fit(ranks=4, data=None, **options):
    model = network()
    comm = VirtualWorld(ranks) if ranks > 1 else None
    return model, nnlo.fit(model, data or loader(), comm=comm, **{"epochs": 2, "verbose": False} | options)


def manage(algo, data=None, epochs=2, **options):
    data = data or loader()
    manager = nnlo.MPIManager(VirtualWorld(4), data, algo, Builder(None), epochs, None, None, output=None, **options)
    manager.train()
    return manager


def plain_loop():
    model = network()
    optimizer = torch.optim.Adam(model.parameters())
    for _ in range(2):
        for x, y in loader():
            optimizer.zero_grad()
            F.cross_entropy(model(x), y).backward()
            optimizer.step()
    return model


def assert_same(model, expected):
    torch.testing.assert_close(model.state_dict(), expected.state_dict(), rtol=0, atol=1e-12)


@pytest.mark.parametrize("ranks", [1, 2, 4])
def test_fit_takes_the_steps_of_a_plain_loop_with_adam(ranks):
    assert_same(fit(ranks)[0], plain_loop())


@pytest.mark.parametrize("options", [{}, {"mode": "split"}], ids=str)
def test_an_empty_algo_trains_as_fit_does(options):
    assert_same(manage(nnlo.Algo(**options)).model, plain_loop())


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    "options", [{}, {"mode": "split"}, {"split_batches": True}, {"mode": "allreduce", "split_batches": True}], ids=str
)
def test_the_log_and_the_history_call_shared_batches_split(options, capfd):
    model, history = fit(verbose=True, **options)
    assert_same(model, plain_loop())
    assert history["arguments"]["mode"] == "split"
    assert "mode split, " in "".join(capfd.readouterr())


@pytest.mark.parametrize(
    "options",
    [{"split_batches": False}, {"synchronous": True}, {"n_servers": 2}, {"n_processes": 2}, {"scale": "auto"}],
    ids=str,
)
def test_a_named_split_is_refused_where_the_default_gives_way(options):
    with pytest.raises(OptionsError, match="mode='split'") as refusal:
        fit(5, mode="split", **options)
    assert next(iter(options)) in str(refusal.value)


def test_a_custom_loop_refuses_split_without_split_batches():
    with pytest.raises(OptionsError, match="mode='split' does not go with split_batches=False"):
        nnlo.init(mode="split", split_batches=False)


def test_the_manager_splits_no_batches_of_another_mode():
    with pytest.raises(OptionsError, match="does not take the steps of one process"):
        manage(nnlo.Algo(mode="local"), split_batches=True)


@pytest.mark.parametrize(("first", "then"), [(None, "split"), ("split", None)])
def test_a_run_resumes_with_and_without_the_name(first, then, tmp_path):
    fit(epochs=1, mode=first, checkpoint=tmp_path)
    model, history = fit(mode=then, restore=tmp_path)
    assert history["restored"]
    assert_same(model, plain_loop())


@pytest.mark.parametrize(("first", "then"), [(None, "split"), ("split", None)])
def test_a_search_resumes_with_and_without_the_name(first, then, tmp_path):
    arguments = network, {"lr": (0.01, 0.1)}, loader(), loader()
    options = {"epochs": 1, "output": tmp_path, "verbose": False}
    nnlo.search(*arguments, trials=1, mode=first, **options)
    assert len(nnlo.search(*arguments, trials=2, mode=then, opt_restore=True, **options).trials) == 2


def test_a_named_split_refuses_a_checkpoint_of_downpour(tmp_path):
    fit(epochs=1, mode="downpour", checkpoint=tmp_path)
    with pytest.raises(OptionsError, match="the saved run had mode='downpour', and this run has mode='split'"):
        fit(mode="split", restore=tmp_path)


def test_shuffled_samples_have_one_order_on_any_ranks():
    assert_same(fit(4, (X, Y), batch=BATCH)[0], fit(1, (X, Y), batch=BATCH)[0])


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    "options", [{"sync_every": 2}, {"bucket_mib": 1}, {"batch_shares": [3, 2, 1]}, {"scale": "off"}]
)
def test_options_that_shared_batches_can_take_name_no_mode(options):
    arguments = fit(**options)[1]["arguments"]
    assert (arguments["mode"], arguments["split_batches"]) == ("split", True)


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    "options",
    [
        {"split_batches": False},
        {"synchronous": True},
        {"synchronous": False},
        {"pipeline": True},
        {"n_servers": 2},
        {"n_masters": 3},
        {"n_processes": 2},
        {"scale": "auto"},
        {"data_split": "even"},
    ],
    ids=str,
)
def test_an_option_names_downpour_and_the_log_says_which(options, capfd):
    model, history = fit(5, verbose=True, **options)
    printed = "".join(capfd.readouterr())
    assert history["arguments"]["mode"] == "downpour"
    assert_same(model, fit(5, mode="downpour", **options)[0])
    reason = printed.partition("mode downpour (because of ")[2].partition(")")[0]
    assert next(iter(options)) in reason.replace("-", "_")


@pytest.mark.parametrize(
    ("algo", "options"), [({"pipeline": True}, {}), ({}, {"synchronous": True}), ({}, {"num_servers": 2})]
)
def test_the_manager_names_downpour_as_fit_does(algo, options):
    keywords = {name.replace("num_", "n_"): value for name, value in options.items()}
    assert_same(manage(nnlo.Algo(**algo), **options).model, fit(mode="downpour", **algo, **keywords)[0])


def test_options_of_both_algorithms_are_refused_with_the_reason():
    with pytest.raises(OptionsError, match=r"batch_shares.*because of `?n_servers"):
        fit(n_servers=2, batch_shares=[1, 2])


class Shards(nnlo.Data):
    shards_itself = True

    def generate_data(self):
        yield from [(X[:BATCH] + self.worker, Y[:BATCH])] * 2


def test_data_that_shard_themselves_name_downpour_unless_batches_must_be_split():
    assert manage(nnlo.Algo(), Shards(BATCH)).history["arguments"]["mode"] == "downpour"
    with pytest.raises(OptionsError, match="shards_itself"):
        manage(nnlo.Algo(), Shards(BATCH), split_batches=True)
    with pytest.raises(OptionsError, match="does not go with data that shard themselves"):
        manage(nnlo.Algo(mode="split"), Shards(BATCH))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("first", [{}, {"mode": "downpour", "scale": "off"}])
def test_a_checkpoint_names_its_algorithm(first, tmp_path):
    expected = fit(epochs=1, checkpoint=tmp_path, **first)[1]["arguments"]["mode"]
    history = fit(checkpoint=tmp_path, restore="auto")[1]
    assert (history["arguments"]["mode"], len(history["epochs"])) == (expected, 2)


def test_an_empty_algo_goes_on_with_the_sgd_of_a_checkpoint(tmp_path):
    manage(nnlo.Algo("sgd"), epochs=1, checkpoint=tmp_path)
    resumed = manage(nnlo.Algo(), checkpoint=tmp_path, restore="auto")
    assert resumed.history["arguments"]["optimizer"]["name"] == "sgd"
    assert_same(resumed.model, manage(nnlo.Algo("sgd")).model)


@pytest.mark.parametrize("name", ["mnist", "cifar10", "topclass"])
def test_ready_made_models_share_each_batch(name):
    """With Downpour, 8 workers end far below the score of one process."""
    resolved = ResolvedConfig(load_model(name), None, None, {}, []).with_options(training_options(), {})
    assert resolved.algo().mode == "split"


@pytest.mark.slow
def test_an_empty_algo_takes_the_optimizer_of_a_compiled_keras_model():
    keras = pytest.importorskip("keras")
    x, y = X.float().numpy(), X[:, :1].float().numpy()

    def build():
        model = keras.Sequential([keras.Input((6,)), keras.layers.Dense(1, kernel_initializer="ones")])
        model.compile(keras.optimizers.RMSprop(0.05), "mse")
        return model

    class Compiled(nnlo.ModelBuilder):
        def build_model(self):
            return build()

    expected = build()
    expected.fit(x, y, BATCH, epochs=2, shuffle=False, verbose=0)
    data = DataLoader(TensorDataset(torch.tensor(x), torch.tensor(y)), BATCH)
    manager = nnlo.MPIManager(VirtualWorld(4), data, nnlo.Algo(), Compiled(None), 2, None, None, output=None)
    assert manager.train()["arguments"]["optimizer"]["name"] == "get_optimizer"
    torch.testing.assert_close(manager.model(torch.tensor(x)), expected(x))


@pytest.mark.sampled(2)
@pytest.mark.parametrize(("is_old", "expected"), [(False, "split"), (True, "downpour")])
@pytest.mark.parametrize("has_managers", [False, True])
def test_a_resumed_search_names_the_algorithm_of_its_trials(has_managers, is_old, expected, tmp_path):
    modes = []

    class NoteMode(nnlo.Callback):
        def on_train_begin(self, logs=None):
            modes.append(self.manager.job.algo.mode)

    def build(comm, parameters, callbacks=(), **options):
        options |= {"callbacks": [*callbacks, NoteMode()], "val_data": loader(), "output": None}
        return nnlo.MPIManager(comm, loader(), nnlo.Algo(**parameters), Builder(None), 1, None, None, **options)

    def search(trials, resumes):
        space = {"lr": (0.01, 0.1)}
        if has_managers:
            optimize(None, build, space, iterations=trials, folder=tmp_path, restore=resumes, verbose=False)
        else:
            options = {"output": tmp_path, "opt_restore": resumes, "callbacks": [NoteMode()], "verbose": False}
            nnlo.search(network, space, loader(), loader(), trials=trials, epochs=1, **options)

    search(1, False)
    [journal] = tmp_path.rglob("trials.jsonl")
    if is_old:
        journal.write_text(journal.read_text().replace(', "shares_batches": true', ""))
    search(2, True)
    assert modes == ["split", expected]

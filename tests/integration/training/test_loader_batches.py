"""`fit` trains on the batches that a loader yields, of whatever kind, as a plain loop does."""

import copy

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import nnlo
from nnlo.comm.virtual import VirtualWorld
from tests.support.split_cases import Stream, assert_same_weights

GENERATOR = torch.Generator().manual_seed(0)
X = torch.randn(22, 4, dtype=torch.float64, generator=GENERATOR)
Y = torch.randn(22, 1, dtype=torch.float64, generator=GENERATOR)
BATCHES = list(zip(X.split(8), Y.split(8), strict=True))


class Doubling(DataLoader):
    def _get_iterator(self):
        return ((2 * x, y) for x, y in super()._get_iterator())


def step(model, batch):
    x, y = (batch.x, batch.y) if hasattr(batch, "x") else batch
    return nn.functional.mse_loss(model(x), y)


def take_apart(batches):
    return (sample for batch in batches for sample in zip(*batch, strict=True))


def build_model():
    torch.manual_seed(0)
    return nn.Linear(4, 1).double()


def fit(model, loader, **options):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    options = {"epochs": 2, "split_batches": True, "comm": VirtualWorld(3), "verbose": False, "step": step} | options
    return nnlo.fit(model, loader, optimizer=optimizer, **options)


def assert_trains_as_plain_loop(loader, batches=None, **options):
    model = build_model()
    plain = copy.deepcopy(model)
    optimizer = torch.optim.SGD(plain.parameters(), lr=0.1)
    for _ in range(2):
        for batch in batches or loader:
            optimizer.zero_grad()
            step(plain, batch).backward()
            optimizer.step()
    history = fit(model, loader, **options)
    assert_same_weights(model.state_dict(), plain.state_dict())
    assert history["train_samples"] == len(X)
    assert history["arguments"]["batch"] == 8


@pytest.mark.parametrize("options", [{}, {"batch": 8}])
def test_a_stream_of_batches_has_the_size_of_its_first(options):
    assert_trains_as_plain_loop(DataLoader(Stream(BATCHES), batch_size=None), **options)


def test_a_subclass_with_an_iterator_of_its_own_is_iterated():
    assert_trains_as_plain_loop(Doubling(TensorDataset(X, Y), batch_size=8))


def test_a_stream_of_batches_resumes_whatever_its_first_batch(tmp_path):
    fit(build_model(), DataLoader(Stream(BATCHES), batch_size=None), checkpoint=tmp_path, epochs=1, mode="allreduce")
    reordered = DataLoader(Stream(BATCHES[::-1]), batch_size=None)
    history = fit(build_model(), reordered, restore=tmp_path, mode="allreduce")
    assert [epoch["samples"] for epoch in history["epochs"]] == [22, 44]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("make_loader", "options"),
    [
        (lambda wds, samples: wds.WebLoader(samples, batch_size=8), {}),
        (lambda wds, samples: wds.WebLoader(wds.DataPipeline(samples, wds.batched(8)), batch_size=None), {}),
        (lambda wds, samples: wds.WebLoader(samples, batch_size=5).unbatched().batched(8), {}),
        (lambda wds, samples: wds.WebLoader(samples, batch_size=5).unbatched(), {"batch": 8}),
        (lambda wds, samples: wds.WebLoader(samples, batch_size=None), {"batch": 8}),
        (lambda wds, samples: wds.WebLoader(samples, batch_size=5).compose(take_apart), {"batch": 8}),
    ],
)
def test_a_web_loader_is_stacked_only_if_it_yields_samples(make_loader, options):
    loader = make_loader(pytest.importorskip("webdataset"), Stream(list(zip(X, Y, strict=True))))
    assert_trains_as_plain_loop(loader, BATCHES, **options)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::ResourceWarning", "ignore::pytest.PytestUnraisableExceptionWarning")
def test_a_web_loader_of_the_samples_in_shards_gets_no_warning(tmp_path, caplog):
    wds = pytest.importorskip("webdataset")
    shard = str(tmp_path / "shard.tar")
    with wds.TarWriter(shard) as writer:
        for number, (x, y) in enumerate(zip(X, Y, strict=True)):
            writer.write({"__key__": str(number), "x.npy": x.numpy(), "y.npy": y.numpy()})
    samples = wds.WebDataset(shard, shardshuffle=False).decode().to_tuple("x.npy", "y.npy")
    assert fit(build_model(), wds.WebLoader(samples, batch_size=None))["train_samples"] == len(X)
    assert "stacks the items" not in caplog.text


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::FutureWarning")
@pytest.mark.parametrize("filter_per_worker", [False, True])
def test_a_graph_loader_gives_finished_subgraphs(filter_per_worker):
    pyg = pytest.importorskip("torch_geometric")
    no_edges = torch.zeros(0, dtype=torch.long)

    class Seeds(pyg.sampler.BaseSampler):
        sample_from_edges = None

        def sample_from_nodes(self, seeds):
            return pyg.sampler.SamplerOutput(seeds.node, no_edges, no_edges, None, metadata=(seeds.input_id, None))

    graph = pyg.data.Data(x=X, y=Y, edge_index=no_edges.view(2, 0))
    loader = pyg.loader.NodeLoader(graph, Seeds(), batch_size=8, filter_per_worker=filter_per_worker)
    assert_trains_as_plain_loop(loader)


@pytest.mark.parametrize("options", [{}, {"gather_loss": False}, {"micro_batch": 2}])
def test_a_loss_may_have_one_element(options):
    loader = DataLoader(TensorDataset(X, Y), batch_size=8)
    assert_trains_as_plain_loop(loader, step=None, loss=lambda output, y: (output - y).square().mean(0), **options)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::FutureWarning")
@pytest.mark.parametrize("is_stream", [False, True])
def test_a_tensordict_is_cut_and_gathered_with_all_its_entries(is_stream):
    tensordict = pytest.importorskip("tensordict")
    data = tensordict.TensorDict({"x": X, "y": Y, "unit": "GeV", "meta": {}}, [len(X)])
    data["meta", "name"] = tensordict.NonTensorStack(*map(str, range(len(X))))

    def gathering_step(model, batch):
        assert batch.batch_size == batch["x"].shape[:1]
        whole = nnlo.gather(batch.copy().set("output", model(batch["x"])))
        assert torch.equal(whole["x"], X[[int(row["meta", "name"]) for row in whole]])
        assert whole["unit"] == "GeV"
        return nn.functional.mse_loss(whole["output"], whole["y"])

    loader = DataLoader(data, batch_size=8, collate_fn=lambda batch: batch)
    if is_stream:
        loader = DataLoader(list(loader), batch_size=None, collate_fn=lambda batch: batch)
    assert_trains_as_plain_loop(loader, BATCHES, step=gathering_step)


class Passing(DataLoader):
    def _get_iterator(self):
        return super()._get_iterator()


@pytest.mark.parametrize("options", [{"batch": 5}, {"train_split": 0.75}], ids=["batch", "train_split"])
def test_an_option_that_needs_indices_leaves_out_an_own_iterator_and_warns(options, caplog):
    samples = list(zip(X, Y, strict=True))
    expected, model = build_model(), build_model()
    fit(expected, DataLoader(samples, 8, shuffle=True), seed=0, **options)
    fit(model, Passing(samples, 8, shuffle=True), seed=0, **options)
    assert torch.equal(model.weight, expected.weight)
    assert caplog.text.count("without the _get_iterator() of Passing") == 1


@pytest.mark.parametrize("dataset", [BATCHES, Stream(BATCHES)], ids=["list", "stream"])
def test_an_own_iterator_of_ready_batches_is_used_without_a_warning(dataset, caplog):
    assert_trains_as_plain_loop(Doubling(dataset, batch_size=None))
    assert "_get_iterator" not in caplog.text


class ScaledByEpoch(TensorDataset):
    scale = 1

    def set_epoch(self, epoch):
        self.scale = 1 + epoch

    def __getitem__(self, index):
        x, y = super().__getitem__(index)
        return self.scale * x, y


def collate_time_first(samples):
    return tuple(torch.stack(side, 1) for side in zip(*samples, strict=True))


@pytest.mark.parametrize(
    ("make_loader", "options"),
    [
        (lambda kind: kind(TensorDataset(X, Y), 8, sampler=DistributedSampler(X, 2, 0)), {}),
        (lambda kind: kind(torch.utils.data.Subset(ScaledByEpoch(X, Y), range(20)), 8), {}),
        (
            lambda kind: kind(TensorDataset(X, Y), 8, collate_fn=collate_time_first),
            {"step": lambda model, batch: step(model, [side.T for side in batch])},
        ),
        (lambda kind: kind(TensorDataset(X, Y), 8, shuffle=True, generator=torch.Generator().manual_seed(1)), {}),
    ],
    ids=["DistributedSampler", "set_epoch", "collate_fn", "generator of virtual ranks"],
)
def test_an_own_iterator_does_not_cost_a_loader_what_nnlo_does_for_a_plain_loader(make_loader, options, caplog):
    expected, model = build_model(), build_model()
    fit(expected, make_loader(DataLoader), seed=0, **options)
    fit(model, make_loader(Passing), seed=0, **options)
    assert torch.equal(model.weight, expected.weight)
    assert caplog.text.count("without the _get_iterator() of Passing") == 1


def test_a_single_virtual_worker_keeps_an_own_iterator_with_a_generator(caplog):
    class Doubling(DataLoader):
        def _get_iterator(self):
            return ((2 * x, y) for x, y in super()._get_iterator())

    expected, model = build_model(), build_model()
    for one, comm in ((expected, None), (model, VirtualWorld(2))):
        fit(one, Doubling(TensorDataset(X, Y), 8, shuffle=True, generator=torch.Generator().manual_seed(1)), comm=comm)
    torch.testing.assert_close(model.weight, expected.weight)
    assert "_get_iterator" not in caplog.text


def test_evaluate_takes_a_batch_size_beside_an_own_iterator():
    model = build_model()
    scores = nnlo.evaluate(model, Passing(TensorDataset(X, Y), 8), step=step, batch=5)
    assert scores["loss"] == pytest.approx(step(model, (X, Y)).item())


def test_a_stream_with_checkpoints_may_have_a_type_that_numpy_lacks(tmp_path):
    batches = [{"x": x.to(torch.float8_e4m3fn), "y": y} for x, y in BATCHES]
    history = fit(
        build_model(),
        DataLoader(Stream(batches), batch_size=None),
        step=lambda model, batch: step(model, (batch["x"].double(), batch["y"])),
        checkpoint=tmp_path,
    )
    assert history["train_samples"] == len(X)


def test_a_run_that_was_read_by_indices_resumes_without_an_own_iterator(tmp_path, caplog):
    """Releases up to 0.12.0 read such a subclass as a plain loader."""
    samples = list(zip(X, Y, strict=True))
    saved = {"checkpoint": tmp_path, "restore": "auto", "seed": 0}
    expected, model = build_model(), build_model()
    fit(expected, DataLoader(samples, 8, shuffle=True), seed=0)
    fit(build_model(), DataLoader(samples, 8, shuffle=True), epochs=1, **saved)
    fit(model, Passing(samples, 8, shuffle=True), **saved)
    assert torch.equal(model.weight, expected.weight)
    assert "because of the stored run" in caplog.text

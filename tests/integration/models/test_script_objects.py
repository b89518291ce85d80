"""`fit` with a script's optimizer, scheduler and iterable of batches, against a plain loop."""

from functools import partial

import pytest
import torch
from torch.testing import assert_close

import nnlo
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import OptionsError
from tests.support.script_objects import Batches, Script
from tests.support.wrappers import WRAPPERS, Uninitialized


class Counting(torch.optim.Adam):
    calls = 0

    def step(self):
        self.calls += 1
        super().step()


@pytest.mark.sampled(3)
@pytest.mark.parametrize("splits", [False, True])
@pytest.mark.parametrize("recipe", [("step",), ("from zero",), ("sequential",), ("one cycle", Counting, "step")])
def test_a_loop_goes_on_from_fit(recipe, splits):
    options = {"split_batches": True, "comm": VirtualWorld(3)} if splits else {}
    script = Script(*recipe).fit(2, **options).loop(1)
    plain = Script(*recipe).loop(3)
    assert_close(script.state(), plain.state())
    assert vars(script.optimizer).get("calls") == vars(plain.optimizer).get("calls")


@pytest.mark.sampled(2)
@pytest.mark.parametrize("mode", ["downpour", "allreduce", "local", "easgd", "hogwild"])
def test_a_resumed_and_a_finished_run_leave_the_state(mode, tmp_path):
    way = {"hogwild": True} if mode == "hogwild" else {"mode": mode, "sync_every": 1}
    options = way | {"checkpoint": tmp_path, "restore": "auto"}
    Script().fit(1, **options)
    expected = Script().fit(3, **way).state()
    assert expected[1][0]["step"] == 12
    assert_close(Script().fit(3, **options).state(), expected)
    assert_close(Script().fit(3, **options).state(), expected)


@pytest.mark.parametrize(
    ("mode", "lines"), [("local", 1), ("easgd", 1), ("dsgd", 1), ("allreduce", 0), ("downpour", 0)]
)
def test_separate_states_are_logged_without_a_warning(mode, lines, caplog):
    with caplog.at_level("INFO", "nnlo"):
        script = Script().fit(1, mode=mode, comm=VirtualWorld(3))
    assert [record.levelname for record in caplog.records if "state of its own" in record.message] == ["INFO"] * lines
    assert script.state()[1][0]["step"] > 3


def test_a_manual_step_takes_a_list():
    def step(model, batch, optimizers):
        optimizers[0].zero_grad()
        loss = (model(batch[0]) - batch[1]).square().mean()
        loss.backward()
        optimizers[0].step()
        return loss

    script = Script()
    script.fit(2, optimizer=[script.optimizer], loss=None, step=step, validation_step=lambda _, batch: batch[1].mean())
    assert_close(script.state(), Script().loop(2).state())


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ({"batch": 8}, "IterableDataset"),
        ({"lr": 0.1}, "drop `lr`"),
        ({"optimizer": "adam"}, "another optimizer"),
        ({"optimizer": torch.optim.SGD([torch.zeros(1)]), "scheduler": None}, "not a parameter of the model"),
    ],
)
def test_what_does_not_fit_is_refused(options, said):
    with pytest.raises(OptionsError, match=said):
        Script().fit(1, **options)


def test_a_search_takes_batches_and_no_instance():
    arguments = (lambda bias: torch.nn.Linear(3, 1, bias).double(), {"bias": [True, False]}, Batches(), Batches())
    assert len(nnlo.search(*arguments, loss="mse", trials=2, epochs=1).trials) == 2
    with pytest.raises(OptionsError, match="a function of the model"):
        nnlo.search(*arguments, optimizer=Script().optimizer)


def test_the_log_says_that_items_are_batches(capsys, caplog):
    Script().fit(1)
    assert "train_data (Batches) count as batches; the first has 8" in capsys.readouterr().err + caplog.text


class Doubling(torch.utils.data.DataLoader):
    def __iter__(self):
        return ((2 * x, y) for x, y in super().__iter__())


def test_loaders_that_make_their_own_batches_are_iterated():
    batches = list(Batches())
    halves = [sample for x, y in batches for sample in zip(x / 2, y, strict=True)]
    for loader in (torch.utils.data.DataLoader(batches, None), Doubling(halves, 8)):
        script = Script()
        nnlo.fit(script.model, loader, loss="mse", scheduler=script.scheduler, epochs=2)
        assert_close(script.state(), Script().loop(2).state())


@pytest.mark.filterwarnings("error:.*optimizer.step")
def test_lbfgs_and_a_new_scheduler_go_on_in_a_second_fit():
    models = [Script().model for _ in range(2)]
    given, plain = (torch.optim.LBFGS(model.parameters(), lr=0.1, max_iter=2) for model in models)
    scheduler = torch.optim.lr_scheduler.StepLR(given, 5)

    def closure(x, y):
        plain.zero_grad()
        loss = (models[1](x) - y).square().mean()
        loss.backward()
        return loss

    for _ in range(2):
        nnlo.fit(models[0], Batches(), loss="mse", optimizer=given, scheduler=scheduler, epochs=1)
        for batch in Batches():
            plain.step(partial(closure, *batch))
    assert_close(*(model.state_dict() for model in models))


@pytest.mark.parametrize("scheduler", ["nested", "nested late"])
def test_groups_and_nested_schedulers_stay_the_scripts_own(scheduler):
    script = Script(scheduler)

    def list_objects():
        return [script.optimizer.param_groups, *script.optimizer.param_groups, *script.scheduler.phases]

    before = list_objects()
    assert_close(script.fit(2).fit(1).loop(2).state(), Script(scheduler).loop(5).state())
    assert list(map(id, list_objects())) == list(map(id, before))


@pytest.mark.sampled(2)
@pytest.mark.parametrize("kind", WRAPPERS)
@pytest.mark.parametrize("scheduler", ["nested", "inner"])
def test_a_wrapper_resumes_and_goes_on_in_a_loop(kind, scheduler, tmp_path):
    for epochs in (1, 3, 3):
        script = Script(scheduler, kind).fit(epochs, checkpoint=tmp_path, restore="auto")
        assert_close(script.loop(2).state(), Script(scheduler, kind).loop(epochs + 2).state())


def test_a_manual_step_averages_for_a_wrapper_without_hooks():
    def step(model, batch, optimizer):
        optimizer.zero_grad()
        loss = (model(batch[0]) - batch[1]).square().mean()
        loss.backward()
        optimizer.step()
        return loss

    script = Script(kind=Uninitialized).fit(2, loss=None, step=step, split_batches=True, comm=VirtualWorld(3))
    assert_close(script.loop(1).state(), Script(kind=Uninitialized).loop(3).state())


def test_a_wrapper_of_another_class_is_refused():
    with pytest.raises(OptionsError, match=r"Plain is no torch\.optim\.Optimizer"):
        Script().fit(1, optimizer=type("Plain", (), {"step": None})(), scheduler=None)


@pytest.mark.parametrize("collect", [list, tuple, lambda loaders: dict(zip("ab", loaders, strict=True))])
def test_several_validation_loaders_are_refused(collect):
    loaders = collect([torch.utils.data.DataLoader(Batches.x)] * 2)
    with pytest.raises(OptionsError, match=f"val_data is a {type(loaders).__name__} of validation loaders"):
        nnlo.fit(Script().model, Batches(), loaders, loss="mse")

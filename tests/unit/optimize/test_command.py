"""The command that repeats a trial, parsed again by TrainingDriver, and the options of trials."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Callable, Mapping
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from nnlo.cli.training import command
from nnlo.drivers import OptimizationDriver
from nnlo.errors import OptionsError
from nnlo.optimize.config import SearchConfig
from nnlo.optimize.journal import TrialJournal, read_trial_journal
from nnlo.optimize.space_file import as_space
from nnlo.optimize.training.command import build_command
from nnlo.optimize.trial import Status, Trial
from nnlo.topology import Blocks

LINE = command()
TEXTS = [
    "",
    " ",
    "1",
    "1.0",
    "true",
    "None",
    "null",
    "NaN",
    ".5",
    "a b",
    "a,b",
    "a=b",
    "{",
    "[1]",
    "-x",
    "--lr",
    "'\"$`\\",
    "é",
    "~",
    "~0",
]
VALUES = (
    st.none()
    | st.booleans()
    | st.integers()
    | st.floats(allow_nan=False, allow_infinity=False)
    | st.sampled_from(TEXTS)
    | st.text()
)
NAMES = st.from_regex(r"[a-z][a-z_0-9]{0,8}", fullmatch=True)


def parsed(text: str) -> dict[str, Any]:
    program, *words = shlex.split(text)
    assert program == "TrainingDriver"
    return LINE.parse(words)


def back(parameters: Mapping[str, Any], arguments: Mapping[str, Any], names: Any = ()) -> dict[str, Any]:
    """What the driver makes of the command of a trial."""
    return parsed(build_command(parameters, arguments, names))


def test_a_command_as_one_would_write_it() -> None:
    parameters = {"layers": 2, "dropout": 0.5, "act": "relu", "lr": 1e-05, "nesterov": True, "batch": 32}
    arguments = {"model": "mnist", "epochs": 3, "metrics": ("acc", "top5"), "lr": 0.1, "report": True, "fused": False}
    text = build_command(parameters, arguments, ["layers", "dropout", "act", "nesterov"])
    assert text == (
        "TrainingDriver --model mnist --epochs 3 --metrics acc,top5 --lr 1e-05 --report --no-fused --batch 32 "
        "--model-params layers=2,dropout=0.5,act=relu,nesterov=true"
    )


@given(params=st.dictionaries(NAMES, VALUES, min_size=1))
@pytest.mark.slow
def test_any_parameter_of_a_model_comes_back_as_the_same_value(params: dict[str, Any]) -> None:
    assert repr(back(params, {}, params)["model_params"]) == repr(params)


@given(params=st.dictionaries(NAMES, VALUES, min_size=1))
def test_given_settings_of_any_kind_come_back_too(params: dict[str, Any]) -> None:
    for name in ("model_params", "optimizer_params", "schedule_params"):
        assert repr(back({}, {name: params})[name]) == repr(params)


@given(lr=st.floats(0, 1e300), batch=st.integers(1, 2**40), seed=st.integers(0), report=st.booleans())
def test_numbers_and_switches_come_back_exactly(lr: float, batch: int, seed: int, report: bool) -> None:
    config = {"lr": lr, "batch": batch, "seed": seed, "report": report, "save_model": not report}
    assert repr(back({"lr": lr, "batch": batch}, {name: config[name] for name in config})) == repr(config)


@example(text="--")
@given(text=st.text().filter(lambda text: "\0" not in text) | st.sampled_from(TEXTS))
def test_texts_and_paths_come_back_however_they_are_written(text: str) -> None:
    found = back({"early_stopping": text}, {"trial_name": text, "output": Path(text or "x")})
    assert found == {"early_stopping": text, "trial_name": text, "output": Path(os.path.expanduser(text or "x"))}


def test_a_trial_wins_over_what_was_given_and_its_model_adds_to_it() -> None:
    found = back({"lr": 0.5, "width": 8}, {"lr": 0.1, "model_params": {"depth": 3, "width": 4}}, {"width"})
    assert found == {"lr": 0.5, "model_params": {"depth": 3, "width": 8}}
    assert back({"width": 8}, {"model_params": "depth=3,width=4"}, {"width"})["model_params"] == {
        "depth": 3,
        "width": 8,
    }
    assert back({"lr": 0.5}, {"model_params": "depth=3"}) == {"lr": 0.5, "model_params": {"depth": 3}}


def test_a_parameter_is_the_models_where_the_model_has_it() -> None:
    assert back({"lr": 0.5}, {}, {"lr"}) == {"model_params": {"lr": 0.5}}


def test_names_may_have_dashes_and_values_be_as_they_were_typed() -> None:
    found = back({}, {"train-data": "a b.list", "early-stopping": "val_loss,<,4", "metrics": "acc,top5", "lr": "1e-3"})
    rule = {"train_data": Path("a b.list"), "early_stopping": "val_loss,<,4"}
    assert found == {**rule, "metrics": ("acc", "top5"), "lr": 0.001}


def test_dashes_and_underscores_are_the_same() -> None:
    text = build_command({"width": 8, "weight_decay": 0.5}, {"model-params": "depth=3", "weight-decay": 0.1}, {"width"})
    assert text == "TrainingDriver --model-params depth=3,width=8 --weight-decay 0.5"


@pytest.mark.parametrize("name", ["lr", "clip_norm", "shuffle_buffer", "max_staleness", "val_data", "amp"])
def test_none_is_written_where_it_can_be(name: str) -> None:
    """It is not the same as nothing, which a model may have a default for."""
    assert back({name: None}, {}) == {name: None}
    assert build_command({name: None}, {}, ()).endswith(" none")


@pytest.mark.parametrize("name", ["early_stopping", "trial_name"])
def test_a_text_that_is_none_is_left_out(name: str) -> None:
    assert back({name: None}, {"epochs": 2}) == {"epochs": 2}


@pytest.mark.parametrize(("words", "epochs"), [([], 1), (["--checkpoint-interval", "3", "--checkpoint", "base"], 3)])
def test_trials_have_a_checkpoint_after_every_epoch_by_default(words: list[str], epochs: int) -> None:
    """A search that is killed loses only the epochs that were running."""
    options = make_config(*words).trial_options.build({"lr": 0.1})
    others = {name: value for name, value in options.items() if name not in ("model", "block_size", "checkpoint")}
    assert others == {"checkpoint_interval": epochs, "lr": 0.1, "model_params": {}}


@pytest.mark.parametrize(("size", "folds", "ranks"), [(6, 1, 6), (6, 3, 2), (5, 2, 3), (3, 5, 3)])
def test_the_command_has_as_many_ranks_as_trained_a_fold(size: int, folds: int, ranks: int) -> None:
    config = make_config("--epochs", "3", "--n-fold", str(folds), block_size=size)
    command = config.trial_command(Trial(0, {"lr": 0.5}, Status.DONE))
    assert command == f"mpirun -np {ranks} TrainingDriver --model mlp --epochs 3 --lr 0.5"


@pytest.mark.parametrize(("block", "ranks"), [(1, 3), (2, 4), (9, 4)])
def test_the_command_has_as_many_ranks_as_the_block_of_the_trial(block: int, ranks: int) -> None:
    config = make_config("--split-batches")
    config.blocks = Blocks.of(8, 4, split_batches=True)
    command = config.trial_command(Trial(0, {"lr": 0.5}, Status.DONE, block=block))
    assert command.startswith(f"mpirun -np {ranks} ")


@pytest.mark.parametrize(("split", "seed", "differs"), [("0.8", 3, True), ("0.8", 0, False), ("1", 3, False)])
def test_the_command_says_if_it_holds_out_other_rows_than_its_trial(split: str, seed: int, differs: bool) -> None:
    config = make_config("--train-split", split)
    config.space = as_space({"seed": [0, 3]}, "the test")
    command = config.trial_command(Trial(0, {"seed": seed}, Status.DONE))
    assert command.endswith(f"--seed {seed}")
    assert command.startswith("echo 'all trials shared one --train-split") == differs


def make_config(*words: str, block_size: int = 2) -> SearchConfig:
    """The configuration that rank 0 of a search with one block would have."""
    parser = OptimizationDriver.command()
    options = parser.parse(["--model", "mlp", "--block-size", str(block_size), *words])
    config = SearchConfig(parser, options, SimpleNamespace(size=1 + block_size, rank=0))
    config.space = as_space({"lr": (0.1, 1.0)})
    return config


@pytest.fixture
def configure(tmp_path: Path) -> Callable[..., tuple[Any, Any]]:
    """Returns the configuration of a search over the space in a text, and that space."""
    file = tmp_path / "space.yaml"

    def configure_from_text(text: str, *words: str) -> tuple[Any, Any]:
        file.write_text(text)
        config = make_config("--search-space", str(file), *words)
        return config, config.load_space()

    return configure_from_text


def test_a_search_goes_by_the_long_name_of_the_learning_rate_too(configure: Callable[..., tuple[Any, Any]]) -> None:
    config, space = configure("learning-rate: {low: 0.1, high: 0.5}", "--output", "some runs")
    assert space.names == ("lr",) and config.trial_options.build({"lr": 0.25})["lr"] == 0.25
    command = config.trial_command(Trial(0, {"lr": 0.25}, Status.DONE))
    assert command == "mpirun -np 2 TrainingDriver --model mlp --output 'some runs' --lr 0.25"


def test_none_is_a_choice_for_an_option_that_is_a_list(configure: Callable[..., tuple[Any, Any]]) -> None:
    config, _ = configure("class_weights: [null, balanced]")
    for choice, expected in ((None, ()), ("balanced", ("balanced",))):
        command = config.trial_command(Trial(0, {"class_weights": choice}, Status.DONE))
        assert parsed(command.removeprefix("mpirun -np 2 ")).get("class_weights", ()) == expected


def test_trials_are_trained_with_what_their_mode_and_optimizer_read(configure: Callable[..., tuple[Any, Any]]) -> None:
    config, _ = configure("{optimizer: [sgd, adam], momentum: [0.5, 0.9]}", "--lr", "0.125")
    line = "mpirun -np 2 TrainingDriver --model mlp --lr 0.125 --optimizer"
    for optimizer, more in (("sgd", " --momentum 0.5"), ("adam", "")):
        parameters = {"optimizer": optimizer, "momentum": 0.5}
        assert ("momentum" in config.trial_options.build(parameters)) == bool(more)
        assert config.trial_command(Trial(0, parameters, Status.DONE)) == f"{line} {optimizer}{more}"
    config, _ = configure("{mode: [downpour, easgd], elastic_force: [0.5, 0.9]}", "--lr", "0.125")
    downpour, easgd = (
        config.trial_options.build({"mode": mode, "elastic_force": 0.5}) for mode in ("downpour", "easgd")
    )
    assert "lr" in downpour and "elastic_force" not in downpour
    assert "lr" not in easgd and "elastic_force" in easgd


@pytest.mark.parametrize(
    "space",
    [
        "{optimizer: [sgd, adam], sync_every: [2, 4], local_lr: [0.01, 0.1]}",
        "{optimizer: [sgd, adam], synchronous: [true], backup_workers: [0, 1]}",
        "{mode: [dsgd, dsgt], graph: [cycle, random], graph_p: [0.3, 0.6]}",
    ],
)
def test_options_may_need_one_another(space: str, configure: Callable[..., tuple[Any, Any]]) -> None:
    configure(space)


@pytest.mark.parametrize(
    ("space", "message"),
    [
        ("{optimizer: [adam, adamw], momentum: [0.5, 0.9]}", " has momentum 0.5: no trial would read it: drop it"),
        ("{optimizer: [sgd, adamm]}", ": --optimizer: unknown value 'adamm'"),
        ("{optimizer: [sgd, adam], lr: [0.1, -1.0]}", ": --lr must be at least 0, not -1.0"),
        ("{momentum: [0.5, 0.9]}", " has momentum 0.5: optimizer 'adam' has no setting 'momentum'"),
    ],
)
def test_spaces_with_what_no_trial_can_have_are_refused(
    space: str, message: str, configure: Callable[..., tuple[Any, Any]]
) -> None:
    with pytest.raises(OptionsError, match=f"^the search space{re.escape(message)}"):
        configure(space, *([] if "optimizer" in space else ["--optimizer", "adam"]))


def test_a_search_is_not_resumed_with_other_datasets_or_defaults(tmp_path: Path, configure: Callable[..., Any]) -> None:
    text = """
import torch

def get_model(width={}):
    return torch.nn.Linear(2, width)

def get_datasets():
    x = torch.arange(40.0).view(20, 2) * {}
    return [(x, x[:, 0].long() % 2)] * 2
"""

    def resume(folder: str, width: int, factor: int) -> None:
        model = tmp_path / folder / "net.py"
        model.parent.mkdir()
        model.write_text(text.format(width, factor))
        flags = ("--model", str(model), "--checkpoint", str(tmp_path / "search"), "--opt-restore")
        config, space = configure("lr: [0.1, 0.5]", *flags, "--hyper-opt", "random")
        del config._options["model"]  # each version of the file needs a path of its own, to be imported anew
        config.build_plan(space).create_search(lambda: 0.0)[0].close()
        with closing(TrialJournal.resume(read_trial_journal(tmp_path / "search"))) as journal:
            journal.append(Trial(0, {"lr": 0.1}, Status.DONE, figure=0.5))

    resume("first", 2, 1)
    resume("same", 2, 1)
    with pytest.raises(OptionsError, match=r"width of get_model\(\) is 3 \(was 2\); .* other training data"):
        resume("other", 3, 2)

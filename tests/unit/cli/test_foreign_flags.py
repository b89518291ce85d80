"""Flags of other programs mean ours, or are refused with the line to use."""

import re

import pytest

from nnlo.drivers import OptimizationDriver, TrainingDriver
from nnlo.errors import OptionsError
from nnlo.experiments.options import RunFactory
from tests.support.driver_inputs import OK, folder, history, trained

__all__ = ["folder"]


@pytest.mark.parametrize("driver", [TrainingDriver, OptimizationDriver])
@pytest.mark.parametrize(
    ("foreign", "own"),
    [
        ("--batch_size 32", "--batch 32"),
        ("--batch-size 32 --batch 32", "--batch 32"),
        ("--dataset MNIST", "--data mnist"),
        ("--exp_name first", "--trial-name first"),
        ("--unique_datasets", "--data-split even"),
        ("--digits 3", "--classes 0-2 --data-split label"),
    ],
)
def test_other_names(driver, foreign, own):
    assert driver.command().parse(foreign.split()) == driver.command().parse(own.split())


@pytest.mark.parametrize(
    ("line", "advice"),
    [
        ("--world_size 4", "mpirun -np 4"),
        ("--num_workers 4", "mpirun -np 5"),
        ("--master_addr localhost", "mpirun -np N --host"),
        ("--master_port 29500", "mpirun -np N --host"),
        ("--optimizer sign_sgd", "--mode sign"),
        ("--optimizer compressed_sgd", "--mode vote, with one worker"),
        ("--optimizer compressed_sgd_vote", "--mode vote instead"),
        ("--batch-size 32 --batch 16", "--batch-size means --batch 32, not 16: drop one"),
        ("--digits 3 --unique-datasets", "means --data-split even, not label"),
        ("--digits 0", "--digits must be at least 1"),
    ],
)
def test_refusals(line, advice):
    with pytest.raises(OptionsError, match=re.escape(advice)):
        TrainingDriver.command().parse(line.split())


def test_an_experiment_is_told_our_name():
    with pytest.raises(OptionsError, match="write batch: 32"):
        RunFactory().check_option("batch_size", 32)


def test_a_split_of_one_trains_on_all_samples():
    trained(*OK, "--exp-name", "t", "--train_split", "1")
    assert history("mlp_t_history.json")["train_samples"] == 60


@pytest.mark.parametrize(("mode", "warnings"), [("vote", 1), ("sign", 0)])
def test_weight_decay_is_not_the_decay_of_the_bounds(mode, warnings, capsys):
    trained(*OK, "--mode", mode, "--weight-decay", "0.01")
    assert capsys.readouterr().err.count("--decay-min and --decay-max") == warnings


@pytest.mark.parametrize(
    ("word", "option"),
    [
        ("max_steps", "rounds"),
        ("gradient_accumulation_steps", "micro_batch"),
        ("accumulate_grad_batches", "micro_batch"),
        ("max_grad_norm", "clip_norm"),
        ("gradient_clip_val", "clip_norm"),
        ("precision", "amp"),
        ("validation_split", "train_split"),
        ("steps_per_epoch", "rounds"),
        ("initial_epoch", "restore"),
        ("eval_steps", "validate_every"),
        ("logging_steps", "log_every"),
        ("save_steps", "checkpoint_every"),
        ("warmup_ratio", "warmup_steps"),
    ],
)
def test_the_words_of_other_libraries_get_the_option_that_takes_their_place(word, option):
    command = TrainingDriver.command()
    with pytest.raises(OptionsError, match=f"unknown option '{word}': give {option}"):
        command.checked({word: 1})
    with pytest.raises(OptionsError, match=f": give --{option.replace('_', '-')}"):
        command.parse([f"--{word}", "1"])


@pytest.mark.parametrize("word", ["gradient_checkpointing", "limit_val_batches", "validation_steps", "loss_weights"])
def test_a_word_without_a_counterpart_gets_no_hint(word):
    with pytest.raises(OptionsError, match=f"unknown option '{word}': TrainingDriver --help-all lists the options"):
        TrainingDriver.command().checked({word: 1})


@pytest.mark.parametrize(
    ("word", "difference"),
    [("validation_split", "not the last rows"), ("class_weight", "validation too"), ("num_workers", "DataLoader")],
)
def test_advice_names_the_difference(word, difference):
    with pytest.raises(OptionsError, match=difference):
        TrainingDriver.command().checked({word: 1})

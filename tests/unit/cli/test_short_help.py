"""`--help` shows the common options and examples, `--help-all` all options."""

import re
import shlex
import tomllib
from pathlib import Path

import pytest

from nnlo.cli.command import SHORT_HELP
from nnlo.cli.manual import command_of
from nnlo.main import COMMANDS, USAGE


def print_help(prog, flag, capsys):
    with pytest.raises(SystemExit) as exit_info:
        command_of(prog).parse([flag])
    assert exit_info.value.code == 0
    return capsys.readouterr().out


def listed_options(text):
    return {name.replace("-", "_") for name in re.findall(r"^  (?:-h, )?--([\w-]+)", text, re.MULTILINE)}


@pytest.mark.parametrize("prog", SHORT_HELP)
def test_help_lists_the_common_options_and_help_all_lists_all(prog, capsys):
    for flag in ("-h", "--help"):
        assert listed_options(print_help(prog, flag, capsys)) == SHORT_HELP[prog].options
    assert listed_options(print_help(prog, "--help-all", capsys)) >= {*SHORT_HELP[prog].options, "elastic_force"}


@pytest.mark.parametrize("prog", SHORT_HELP)
def test_help_lists_each_flag_that_it_mentions(prog, capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "1000")  # so that no flag is broken at a hyphen
    text = print_help(prog, "--help", capsys)
    mentioned = {name.replace("-", "_") for name in re.findall(r"--([a-z][\w-]+)", text)}
    assert mentioned - {"learning_rate"} == listed_options(text)  # which stands beside --lr


@pytest.mark.parametrize("prog", SHORT_HELP)
def test_examples_parse(prog):
    examples = re.findall(rf"mpirun -np \d+ {prog} (.*)", SHORT_HELP[prog].ending.replace("\\\n", ""))
    assert len(examples) == 2
    for example in examples:
        assert "model" in command_of(prog).parse(shlex.split(example))


def test_the_help_of_training_is_short_and_shows_how_to_use_weights(capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")
    text = print_help("TrainingDriver", "--help", capsys)
    assert {"weights", "predict", "evaluate", "master_trains"} <= listed_options(text)
    assert len(text.splitlines()) < 110


def test_the_help_of_nnlo_names_all_commands():
    scripts = tomllib.loads((Path(__file__).parents[3] / "pyproject.toml").read_text())["project"]["scripts"]
    assert set(re.findall(r"^  (\w+)  ", USAGE, re.MULTILINE)) == {*scripts, *COMMANDS} - {"nnlo"}

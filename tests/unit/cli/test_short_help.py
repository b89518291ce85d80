"""`--help` shows the common options and examples, `--help-all` all options."""

import re
import shlex

import pytest

from nnlo.cli.manual import command_of
from nnlo.cli.short_help import SHORT_HELP


def print_help(prog, flag, capsys):
    with pytest.raises(SystemExit) as exit_info:
        command_of(prog).parse([flag])
    assert exit_info.value.code == 0
    return capsys.readouterr().out


def listed_options(text):
    return {name.replace("-", "_") for name in re.findall(r"^  (?:-h, )?--([\w-]+)", text, re.MULTILINE)}


@pytest.mark.parametrize("prog", SHORT_HELP)
def test_help_lists_the_common_options_and_help_all_lists_all(prog, capsys):
    for flag in ("-h", "--help", "--hel", "--he"):
        assert listed_options(print_help(prog, flag, capsys)) == SHORT_HELP[prog].options
    assert listed_options(print_help(prog, "--help-all", capsys)) >= {*SHORT_HELP[prog].options, "elastic_force"}


@pytest.mark.parametrize("prog", SHORT_HELP)
def test_examples_parse(prog):
    examples = re.findall(rf"mpirun -np \d+ {prog} (.*)", SHORT_HELP[prog].ending.replace("\\\n", ""))
    assert len(examples) == 2
    for example in examples:
        assert "model" in command_of(prog).parse(shlex.split(example))

"""The names and flags in documented.yaml exist. The manual's own tests run the programs that use them."""

from importlib import import_module
from importlib.metadata import distribution
from pathlib import Path
from pkgutil import resolve_name

import pytest
import yaml

from nnlo.cli.manual import command_of

DOCUMENTED = yaml.safe_load(Path(__file__).with_name("documented.yaml").read_text())


def list_flags(section):
    """The flags of each single command in a section of the list."""
    flags = {}
    for commands, text in DOCUMENTED[section].items():
        for command in commands.split(", "):
            flags.setdefault(command, []).extend(text.split())
    return flags


FLAGS = list_flags("flags")
FLAGS_OF_NNLO = list_flags("flags_of_nnlo")


def test_modules_have_their_names():
    names = DOCUMENTED["names"].items()
    missing = [
        f"{path}.{name}" for path, text in names for name in text.split() if not hasattr(import_module(path), name)
    ]
    assert missing == []


def test_classes_have_their_members():
    members = DOCUMENTED["members"].items()
    missing = [
        f"{path}.{name}" for path, text in members for name in text.split() if not hasattr(resolve_name(path), name)
    ]
    assert missing == []


def test_commands_are_installed():
    scripts = {entry.name: entry.load() for entry in distribution("nnlo").entry_points.select(group="console_scripts")}
    drivers = {name: resolve_name(f"nnlo.drivers.{name}:main") for name in FLAGS if " " not in name}
    assert scripts.items() >= {**drivers, "nnlo": resolve_name("nnlo.main:main")}.items()


@pytest.mark.parametrize("command", FLAGS)
def test_command_has_its_flags(command):
    known = command_of(command.removeprefix("nnlo "))._flags()
    assert [flag for flag in ["--help", "--version", "--config", *FLAGS[command]] if flag not in known] == []


@pytest.mark.parametrize("command", FLAGS_OF_NNLO)
def test_command_takes_the_flags_of_nnlo_as_they_were_spelt(command):
    """A new flag could make a shortened one ambiguous, which raises an error."""
    for flag in FLAGS_OF_NNLO[command]:
        assert command_of(command)._complete_flag(flag).startswith(flag.replace("_", "-"))

"""Programs and command lines written for a release keep working. Names, optional arguments and flags may be added."""

import json
from importlib import import_module
from importlib.metadata import distribution
from pathlib import Path

import pytest

from nnlo.cli.released_flags import RELEASED_FLAGS
from nnlo.errors import OptionsError
from tests.released import interface
from tests.released.trainings import FORMAT1

RELEASES = [
    FORMAT1,
    FORMAT1.with_name("format2"),
    FORMAT1.with_name("v0_1_0_third"),
    FORMAT1.with_name("v0_2_0"),
    FORMAT1.with_name("v0_3_0"),
    FORMAT1.with_name("v0_4_0"),
    FORMAT1.with_name("v0_5_0"),
    FORMAT1.with_name("v0_6_0"),
    FORMAT1.with_name("v0_7_0"),
    FORMAT1.with_name("v0_8_0"),
    FORMAT1.with_name("v0_9_0"),
    FORMAT1.with_name("v0_10_0"),
    FORMAT1.with_name("v0_11_0"),
    FORMAT1.with_name("v0_12_0"),
    FORMAT1.with_name("v0_13_0"),
]
NAMES = interface.read_names(RELEASES)
FLAGS = json.loads((FORMAT1 / "flags.json").read_text())
ALL_FLAGS = interface.read_flags(RELEASES)


def resolve(path):
    module, name = path.split(":")
    return getattr(import_module(module), name)


def class_breaks(cls, released):
    breaks = [f"not a subclass of {base}" for base in released["bases"] if not issubclass(cls, resolve(base))]
    abstract = set(getattr(cls, "__abstractmethods__", ())) - set(released["abstract"])
    if released["members"]:  # documented classes, which users may have subclassed
        breaks += [f"{name} is new and abstract" for name in abstract]
    present = interface.member_names(cls)
    for name, parameters in released["members"].items():
        current = interface.describe_member(cls, name)
        if name not in present:
            breaks.append(f"{name} is gone")
        elif (parameters is None) != (current is None):
            breaks.append(f"{name} has changed between method and attribute")
        elif parameters is not None:
            breaks += [f"{name}: {text}" for text in interface.signature_breaks(parameters, current)]
    return breaks


def name_breaks(path):
    released = NAMES[path]
    try:
        value = resolve(path)
    except (ImportError, AttributeError) as error:
        return [str(error)]
    breaks = []
    if "same_as" in released and value is not resolve(released["same_as"]):
        breaks.append(f"differs from {released['same_as']}")
    if "values" in released:
        current = {name: interface.describe_default(member) for name, member in value.__members__.items()}
        breaks += [f"{name} is not {was}" for name, was in released["values"].items() if current.get(name) != was]
    if "parameters" in released:
        breaks += interface.signature_breaks(released["parameters"], interface.describe_parameters(value))
    if "members" in released:
        breaks += class_breaks(value, released)
    return breaks


@pytest.mark.parametrize("module", sorted({path.split(":")[0] for path in NAMES}))
def test_public_names_keep_their_arguments_and_members(module):
    paths = [path for path in NAMES if path.startswith(f"{module}:")]
    assert [f"{path}: {text}" for path in paths for text in name_breaks(path)] == []


@pytest.mark.parametrize(
    ("function", "is_compatible"),
    [
        (lambda a, b=1, *, c=2: None, True),
        (lambda a, b=1, d=0, *, e=0, c=2: None, True),
        (lambda a, d=0, b=1, *, c=2: None, False),
        (lambda x, b=1, *, c=2: None, False),
        (lambda a, b=3, *, c=2: None, False),
        (lambda a, b, *, c=2: None, False),
        (lambda a, *, b=1, c=2: None, False),
        (lambda a, b=1, *, c=2, d: None, False),
    ],
)
def test_only_new_optional_arguments_count_as_compatible(function, is_compatible):
    released = interface.describe_parameters(lambda a, b=1, *, c=2: None)
    assert (interface.signature_breaks(released, interface.describe_parameters(function)) == []) == is_compatible


def test_commands_are_installed():
    scripts = {entry.name: entry.load() for entry in distribution("nnlo").entry_points.select(group="console_scripts")}
    drivers = {name: resolve(f"nnlo.drivers.{name}:main") for name in ALL_FLAGS if " " not in name}
    assert scripts.items() >= {**drivers, "nnlo": resolve("nnlo.main:main")}.items()


@pytest.mark.parametrize("command", ALL_FLAGS)
def test_flags_keep_their_keys_defaults_and_choices(command):
    current = interface.describe_flags(command)
    has_positional = any(flag.startswith("<") for flag in current)
    for flag, released in ALL_FLAGS[command].items():
        assert flag in current
        if released["nargs"] is None and current[flag]["nargs"] == "+" and not has_positional:
            # One word may become several, unless the flag would then swallow a positional argument.
            released = {**released, "nargs": "+"}
        if released["nargs"] is None and current[flag]["nargs"] == "?":  # the word is still taken
            released = {**released, "nargs": "?"}
        assert {**current[flag], "choices": None} == {**released, "choices": None}, flag
        if "choices" in current[flag]:
            assert set(current[flag]["choices"]) >= set(released["choices"]), flag


@pytest.mark.parametrize("command", ALL_FLAGS)
def test_all_released_flags_are_among_those_that_keep_their_abbreviations(command):
    assert {flag for flag in ALL_FLAGS[command] if flag.startswith("--")} <= RELEASED_FLAGS[command][-1]


def released_spellings(command):
    """Every word that the release takes for a long flag, with that flag: its name and each unambiguous prefix."""
    flags = [flag for flag in FLAGS[command] if flag.startswith("--")]
    spellings = {}
    for flag in flags:
        for prefix in (flag[:end] for end in range(3, len(flag))):
            if sum(other.startswith(prefix) for other in flags) == 1:
                spellings[prefix] = flag
    spellings |= {flag: flag for flag in flags}
    return spellings | {"--" + word[2:].replace("-", "_"): flag for word, flag in spellings.items()}


def parse(command, word):
    """The options that a word sets, or the error that it causes."""
    try:
        return interface.command_line(command).parse([word])
    except OptionsError as error:
        return str(error)


@pytest.mark.parametrize("command", FLAGS)
@pytest.mark.slow
def test_abbreviations_keep_their_meaning(command):
    """A switch is recognised by what it sets; any other flag by the error, which names it, for a wrong use."""
    changed = {}
    for word, flag in released_spellings(command).items():
        released = FLAGS[command][flag]
        if released["nargs"] == 0 and "default" in released:
            result = parse(command, word)
            is_same = result == {released["key"]: not flag.startswith("--no-")}
        elif flag == "--evaluate":  # which takes any word, and may stand alone
            result = parse(command, f"{word}=x")
            is_same = result == {released["key"]: Path("x")}
        else:
            suffix = "=x" if released["nargs"] == 0 or flag == "--monitor" else ""  # which may stand alone, too
            result = parse(command, word + suffix)
            is_same = flag in result and result == parse(command, flag + suffix)
        if not is_same:
            changed[word] = f"was {flag}, gives {result}"
    assert changed == {}


def test_abbreviations_are_derived_from_the_released_flags():
    spellings = released_spellings("TrainingDriver")
    assert spellings["--class"] == "--classes"
    assert spellings["--feature"] == "--features-name"
    assert spellings["--train_d"] == "--train-data"
    assert "--train" not in spellings

"""Builds command lines from `Options` classes, and runs commands.

Flags and YAML keys may be written with `-` or `_`, and flags may be shortened to an unambiguous prefix. Flags take
precedence over the file given with `--config`, and both over the defaults.
"""

from __future__ import annotations

import argparse
import atexit
import dataclasses
import difflib
import functools
import gc
import re
import sys
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import Any, NoReturn

from nnlo.cli.console import make_lasting
from nnlo.cli.released_flags import RELEASED_FLAGS
from nnlo.errors import MpiFault, NnloError, OptionsError
from nnlo.logs import LOG, note_error
from nnlo.options import Options, checked, fields_of, flag_of, hints_of, plain_type, unique_dict
from nnlo.runtime.launcher import launched_rank
from nnlo.text.decoding import TextError, expand_path
from nnlo.text.yaml_reader import convert_option, read_yaml

EPILOG = (
    "Names can be written with - or _, and shortened if they remain unambiguous. --no-NAME turns a switch off. If an "
    "option is given twice, the last one counts."
)


class Parser(argparse.ArgumentParser):
    """An argparse parser that raises OptionsError for errors, and prints its help only on rank 0."""

    def error(self, message: str) -> NoReturn:
        raise OptionsError(f"{message.removeprefix('argument ')} (see {self.prog} --help)")

    def _print_message(self, message: str, file: Any = None) -> None:
        if launched_rank() == 0:
            super()._print_message(message, file)


class Command:
    """The command line of one program: `sections` are its `Options` classes, one help group each.

    The first line of a class's docstring is the title of its group; classes with the same title share a group.
    hidden: options that are accepted but not shown.
    """

    def __init__(
        self,
        prog: str,
        description: str,
        sections: Sequence[type[Options]],
        *,
        version: str = "",
        notes: str = "",
        hidden: Collection[str] = (),
    ) -> None:
        self.parser = Parser(
            prog=prog,
            usage=f"{prog} {' '.join(positionals(sections))}[options]",
            description=description,
            epilog=f"{notes} {EPILOG}".strip(),
            argument_default=argparse.SUPPRESS,
            allow_abbrev=False,
            add_help=False,
            formatter_class=functools.partial(argparse.HelpFormatter, max_help_position=30),
        )
        self._fields: dict[str, tuple[dataclasses.Field[Any], Any]] = {}
        self._also: dict[str, str] = {}
        self._groups: dict[str, Any] = {}
        self._add_general(version)
        for section in sections:
            self._add_section(section)
        for action in self.parser._actions:
            if action.dest in hidden:
                action.help = argparse.SUPPRESS

    def _add_general(self, version: str) -> None:
        group = self.parser.add_argument_group("General")
        group.add_argument("-h", "--help", action="help", help="show this help and exit")
        if version:
            group.add_argument("--version", action="version", version=f"%(prog)s {version}", help="show the version")
        group.add_argument(
            "--config", metavar="FILE.yaml", help="read options from this file; the command line takes precedence"
        )

    def _add_section(self, section: type[Options]) -> None:
        title = (section.__doc__ or section.__name__).splitlines()[0].rstrip(".")
        if title not in self._groups:
            self._groups[title] = self.parser.add_argument_group(title)
        group = self._groups[title]
        hints = hints_of(section)
        for field in fields_of(section):
            if field.name in self._fields and self._fields[field.name][0].metadata == field.metadata:
                continue  # shared by several modes: the help shows it once, with the first of them
            self._fields[field.name] = field, hints[field.name]
            if field.metadata["also"]:
                self._also[field.metadata["also"]] = field.name
            add_argument(group, field, hints[field.name])

    def field(self, name: str) -> dataclasses.Field[Any] | None:
        """The field that declares an option; None for the general ones, such as `config`."""
        return self._fields[name][0] if name in self._fields else None

    def hint(self, name: str) -> Any:
        """The declared type of an option; None if there is no such field."""
        return self._fields[name][1] if name in self._fields else None

    def parse(self, argv: Sequence[str] | None = None) -> dict[str, Any]:
        """The options that the user gave, by field name; all others are absent. Raises OptionsError."""
        words = [self._whole(word) for word in (sys.argv[1:] if argv is None else argv)]
        known, unknown = self.parser.parse_known_intermixed_args(words)
        if unknown:
            known_flags = self._flags() if unknown[0].startswith("-") else []
            raise OptionsError(f"unexpected argument {unknown[0]!r}{self._hint(unknown[0], known_flags)}")
        given = vars(known)
        config = given.pop("config", None)
        for name, value in given.items():
            if value == [] and not self._fields[name][0].metadata["positional"]:
                given[name] = "--"  # argparse drops this word, even as a value: --trial-name=--
            elif isinstance(value, str) and plain_type(self.hint(name))[0] is Path and _has_literal_dollar(value):
                given[name] = Path(value)
        flags = self.checked(given)
        return flags if config is None else {**self._read_config(Path(expand_path(str(config)))), **flags}

    def _flags(self) -> list[str]:
        return [flag for action in self.parser._actions for flag in action.option_strings if flag.startswith("--")]

    def _whole(self, word: str) -> str:
        """Complete a shortened flag: `--train_d=a_b` becomes `--train-data=a_b`. Other words are unchanged.

        A prefix of exactly one released flag means that flag, whichever flags were added since.
        """
        if not word.startswith("--") or word == "--":
            return word
        name, sign, value = word.partition("=")
        name, flags = name.replace("_", "-"), self._flags()
        fits = [name] if name in flags else [flag for flag in flags if flag.startswith(name)]
        released = [flag for flag in fits if flag in RELEASED_FLAGS.get(self.parser.prog, ())]
        if len(released) == 1:
            fits = released
        if len(fits) > 1:
            raise OptionsError(f"{name} is short for several options: choose one of {', '.join(fits)}")
        if not fits:
            raise OptionsError(f"unknown option {name}{self._hint(name, flags)}")
        return fits[0] + sign + value

    def _hint(self, name: str, known: Sequence[str]) -> str:
        """The end of an error message: the known name that is closest to `name`, or how to list all options."""
        bare = {other.strip("-"): other for other in known}
        near = difflib.get_close_matches(name.strip("-"), bare, 1)
        return f": did you mean {bare[near[0]]}?" if near else f": {self.parser.prog} --help lists the options"

    def checked(self, values: Mapping[str, Any], source: str = "") -> dict[str, Any]:
        """Convert and check option values by name. Raises OptionsError, whose message begins with `source`."""
        try:
            known = {self._also.get(name, name): value for name, value in values.items()}
            return {name: self._value(name, value) for name, value in known.items()}
        except OptionsError as error:
            raise OptionsError(f"{source}: {error}" if source else str(error)) from None

    def _value(self, name: str, value: Any) -> Any:
        if name not in self._fields:
            raise OptionsError(f"unknown option '{name}'{self._hint(name, list(self._fields))}")
        field, hint = self._fields[name]
        return checked(field, hint, convert_option(name, value, hint, field.metadata["several"]))

    def _read_config(self, path: Path) -> dict[str, Any]:
        try:
            content, _ = read_yaml(path)
            if content is None:
                return {}
            if not isinstance(content, dict):
                raise OptionsError(f"expected lines of the form 'option: value', not one {kind(content)}")
            pairs = [(key.replace("-", "_"), value) for key, value in content.items()]
            return self.checked(unique_dict([(self._also.get(name, name), value) for name, value in pairs]))
        except TextError as error:
            raise OptionsError(f"--config {path}: {error.describe('give a YAML file of options')}") from None
        except OptionsError as error:
            raise OptionsError(f"--config {path}: {error}") from None


def _has_literal_dollar(path: str) -> bool:
    """Whether a $ that the shell has left in a path is part of the name; in '$SCRATCH/run' it cannot be meant so."""
    return "$" in path and not re.match(r"\$(\w+|\{\w+\})/", path)


def positionals(sections: Sequence[type[Options]]) -> list[str]:
    """The positional options, as the usage line shows them."""
    kinds = [(field, hints_of(section)) for section in sections for field in fields_of(section)]
    return [
        f"{metavar_of(field)}{'...' if takes_several(hints[field.name]) else ''} "
        for field, hints in kinds
        if field.metadata["positional"]
    ]


def takes_several(hint: Any) -> bool:
    return plain_type(hint)[0] is tuple


def metavar_of(field: dataclasses.Field[Any]) -> str:
    return str(field.metadata["metavar"] or field.name.split("_")[-1].upper())


def add_argument(group: Any, field: dataclasses.Field[Any], hint: Any) -> None:
    default = default_of(field)
    if plain_type(hint)[0] is bool:
        add_switch(group, field, default)
        return
    choices = field.metadata["choices"]
    notes = [f"one of {', '.join(choices())}"] if choices else []
    notes += [] if default in (None, (), {}) else [f"default {shown(default)}"]
    text = field.metadata["help"] + (f" ({'; '.join(notes)})" if notes else "")
    if field.metadata["positional"]:
        several = "*" if takes_several(hint) else "?"
        group.add_argument(field.name, nargs=several, metavar=metavar_of(field), help=escaped(text))
    else:
        flags = [flag_of(name) for name in (field.name, field.metadata["also"]) if name]
        nargs = "+" if field.metadata["several"] else None
        group.add_argument(*flags, dest=field.name, nargs=nargs, metavar=metavar_of(field), help=escaped(text))


def default_of(field: dataclasses.Field[Any]) -> Any:
    return field.default if field.default_factory is dataclasses.MISSING else field.default_factory()


def add_switch(group: Any, field: dataclasses.Field[Any], default: Any) -> None:
    """Add `--name` and `--no-name`; the help shows the latter only if the switch is on by default."""
    yes, no, text = flag_of(field.name), flag_of("no_" + field.name), escaped(field.metadata["help"])
    if default:
        group.add_argument(yes, dest=field.name, action=argparse.BooleanOptionalAction, help=f"{text} (default {yes})")
    else:
        group.add_argument(yes, dest=field.name, action="store_true", help=text)
        group.add_argument(no, dest=field.name, action="store_false", help=argparse.SUPPRESS)


def escaped(text: str) -> str:
    """Escape %, which argparse would expand in help texts."""
    return text.replace("%", "%%")


def shown(default: Any) -> str:
    """A default value as it would be written on the command line."""
    if isinstance(default, tuple):
        return ",".join(default)
    return f"{default:g}" if isinstance(default, float) else str(default)


def kind(content: Any) -> str:
    """Describe the content of a YAML file in an error message."""
    return "list" if isinstance(content, list) else f"value {str(content)[:40]!r}"


def run(prog: str, main: Callable[[], int | None]) -> NoReturn:
    """Run a command and exit with the code that it returns, or with that of an NnloError, which rank 0 prints.

    After an MpiFault, the processes do not know of one another. All but the first exit with 0, so that the launcher
    does not end the first one before it has printed the error.
    """
    make_lasting()
    atexit.unregister(gc.unfreeze)  # which `nnlo.runtime.fast_import` has registered for scripts
    try:
        code = main()
    except NnloError as error:
        if launched_rank() == 0:
            note_error(str(error))
            LOG.debug("the error that ends this job", exc_info=error)
            print(f"{prog}: {' '.join(str(error).splitlines())}", file=sys.stderr, flush=True)
        sys.exit(0 if isinstance(error, MpiFault) and launched_rank() else error.exit_code)
    except KeyboardInterrupt:
        print(f"{prog}: interrupted: weights that were not saved are lost", file=sys.stderr, flush=True)
        sys.exit(1)
    sys.exit(code or 0)

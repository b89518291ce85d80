"""Builds command lines from `Options` classes, and runs commands.

Flags and YAML keys may be written with `-` or `_`, and flags may be shortened to an unambiguous prefix. Flags take
precedence over the file given with `--config`, and both over the defaults.
"""

from __future__ import annotations

import argparse
import atexit
import dataclasses
import errno
import functools
import gc
import re
import sys
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from io import BufferedWriter, FileIO, TextIOWrapper
from pathlib import Path
from typing import Any, NoReturn, TextIO

from nnlo.errors import MpiFault, NnloError, OptionsError
from nnlo.logs import LOG, log_fatal_error
from nnlo.options import Options, default_of, fields_of, flag_of, hints_of, unique_dict, unwrap_optional
from nnlo.resolve.option_set import OptionSet
from nnlo.runtime.launcher import is_size_unknown, is_started_by_srun, launched_rank
from nnlo.runtime.status import report_error, report_success
from nnlo.text.decoding import TextError, expand_path
from nnlo.text.yaml_reader import read_yaml

#: Seconds for unconnected ranks to exit before the first. srun would kill them, and report 143 as the exit code.
_LATE_RANKS_SECONDS = 3.0
_EPILOG = (
    "Names can be written with - or _, and shortened if they remain unambiguous. --no-NAME turns a switch off. If an "
    "option is given twice, the last one counts."
)


@dataclass(frozen=True)
class _ShortHelp:
    """What `--help` shows of a command with too many options for one page: the main fields, and a closing text."""

    options: frozenset[str]
    ending: str


_COMMON = """
    help help_all config model loss data train_data val_data features_name labels_name batch master_trains epochs
    metrics early_stopping mode optimizer lr device output trial_name overwrite dry_run
"""
_TRAINING = "test_data train_split restore_best_weights seed checkpoint restore weights evaluate predict"
_SEARCH = """
    model_params block_size num_iterations hyper_opt search_space figure_of_merit n_fold pruner checkpoint opt_restore
    split_batches
"""

#: By the name of the command.
SHORT_HELP = {
    "TrainingDriver": _ShortHelp(
        frozenset(f"{_COMMON} {_TRAINING}".split()),
        """\
Examples:
  # a ready-made model on the included digits; three ranks split each batch
  mpirun -np 3 TrainingDriver --model mlp --data digits

  # your own model and files; the same line resumes after an interruption
  mpirun -np 5 TrainingDriver --model net.py --train-data train/ \\
      --val-data val/ --checkpoint checkpoints --restore auto

TrainingDriver --help-all also lists the options for each mode, schedules,
compression, fault tolerance, logging and more.
""",
    ),
    "OptimizationDriver": _ShortHelp(
        frozenset(f"{_COMMON} {_SEARCH}".split()),
        """\
Examples:
  # ten trials of a ready-made model, four at a time: one for each GPU
  mpirun -np 5 OptimizationDriver --model mlp --data digits \\
      --block-size 1 --num-iterations 10

  # your own model, files and search space, on two blocks of three ranks
  mpirun -np 7 OptimizationDriver --model net.py --train-data train/ \\
      --val-data val/ --block-size 3 --master-trains --search-space space.yaml

  # space.yaml has a range or a list of choices for each hyperparameter
  lr: {low: 1.0e-4, high: 0.1, log: true}
  optimizer: [sgd, adam]

OptimizationDriver --help-all also lists the options for each searcher and
mode, schedules, fault tolerance, logging and more.
""",
    ),
}


class _Parser(argparse.ArgumentParser):
    """An argparse parser that raises OptionsError for errors, and prints its help only on rank 0."""

    @property
    def full_help_command(self) -> str:
        """What to type for a list of all options."""
        return f"{self.prog} {'--help-all' if self.prog in SHORT_HELP else '--help'}"

    def error(self, message: str) -> NoReturn:
        raise OptionsError(f"{message.removeprefix('argument ')} (see {self.full_help_command})")

    def _print_message(self, message: str, file: Any = None) -> None:
        if launched_rank() == 0:
            super()._print_message(message, file)


class _ShortHelpAction(argparse.Action):
    """Prints the options that most runs need, and examples, and exits."""

    def __call__(self, parser: argparse.ArgumentParser, *_: Any, **__: Any) -> NoReturn:
        short_help = SHORT_HELP[parser.prog]
        formatter = parser._get_formatter()
        formatter.add_usage(parser.usage, [], [])
        formatter.add_text(parser.description)
        formatter.start_section("Common options")
        for group in parser._action_groups:
            formatter.add_arguments(action for action in group._group_actions if action.dest in short_help.options)
        formatter.end_section()
        formatter.add_text((parser.epilog or "").removesuffix(_EPILOG))
        parser._print_message(f"{formatter.format_help()}\n{short_help.ending}", sys.stdout)
        parser.exit()


class Command(OptionSet):
    """The command line of one program.

    Args:
        prog: The program's name. If `SHORT_HELP` has it, `--help` shows the common options and `--help-all` all.
        description: The first sentence of the help.
        sections: Its `Options` classes. The first line of a class's docstring is the title of its group in the help;
            classes with the same title share a group.
        version: What `--version` prints; empty for no such flag.
        notes: Text for the end of the help.
        hidden: Options that are accepted but not shown.
        by_position: Options that may be given without their flags instead, all of them and in this order, each with
            its word for the usage line.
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
        by_position: Mapping[str, str] | None = None,
    ) -> None:
        self._by_position = dict(by_position or {})
        optional_words = f"[{' '.join(self._by_position.values())}] " if by_position else ""
        self.parser = _Parser(
            prog=prog,
            usage=f"{prog} {' '.join(_format_positionals(sections))}{optional_words}[options]",
            description=description,
            epilog=f"{notes} {_EPILOG}".strip(),
            argument_default=argparse.SUPPRESS,
            allow_abbrev=False,
            add_help=False,
            formatter_class=functools.partial(argparse.HelpFormatter, max_help_position=25),
        )
        super().__init__(sections, self.parser.full_help_command)
        self._add_general(version)
        flagged: set[str] = set()
        groups: dict[str, Any] = {}
        for section in sections:
            title = (section.__doc__ or section.__name__).splitlines()[0].rstrip(".")
            if title not in groups:
                groups[title] = self.parser.add_argument_group(title)
            for field in fields_of(section):
                if field.name not in flagged:
                    flagged.add(field.name)  # several modes share some options: the help shows those once
                    _add_option(groups[title], field, hints_of(section)[field.name])
        for action in self.parser._actions:
            if action.dest in hidden:
                action.help = argparse.SUPPRESS

    def _add_general(self, version: str) -> None:
        group = self.parser.add_argument_group("General")
        if self.parser.prog in SHORT_HELP:
            group.add_argument(
                "-h", "--help", action=_ShortHelpAction, nargs=0, help="show the common options and exit"
            )
            group.add_argument("--help-all", action="help", help="show all options and exit")
        else:
            group.add_argument("-h", "--help", action="help", help="show this help and exit")
        if version:
            group.add_argument("--version", action="version", version=f"%(prog)s {version}", help="show the version")
        group.add_argument(
            "--config", metavar="FILE.yaml", help="read options from this file; the command line takes precedence"
        )

    def parse(self, argv: Sequence[str] | None = None) -> dict[str, Any]:
        """The options that the user gave, by field name; all others are absent. Raises OptionsError."""
        words = [self._complete_flag(word) for word in (sys.argv[1:] if argv is None else argv)]
        known, unknown = self.parser.parse_known_intermixed_args(words)
        values = vars(known)
        values |= self._name_words(unknown, values)
        config = values.pop("config", None)
        for name, value in values.items():
            if value == [] and not self._fields[name][0].metadata["positional"]:
                values[name] = "--"  # argparse drops this word, even as a value: --trial-name=--
            elif isinstance(value, str) and unwrap_optional(self.hint(name))[0] is Path and _has_literal_dollar(value):
                values[name] = Path(value)
        flags = self.checked(values)
        return flags if config is None else {**self._read_config(Path(expand_path(str(config)))), **flags}

    def _name_words(self, words: Sequence[str], flagged: Collection[str]) -> dict[str, Any]:
        """The options that the words without a flag stand for. Raises OptionsError."""
        if not words:
            return {}
        if flag := next((word for word in words if word.startswith("-")), None):
            raise OptionsError(f"unexpected argument {flag!r}{self._suggest(flag, self._flags())}")
        form = " ".join(self._by_position.values())
        if len(words) != len(self._by_position):
            advice = f", and without flags, give all of {form} before them" if form else ""
            raise OptionsError(f"unexpected argument {words[0]!r}{self._suggest(words[0], [])}{advice}")
        values = dict(zip(self._by_position, words, strict=True))
        if twice := next((name for name in values if name in flagged), None):
            raise OptionsError(f"{values[twice]!r} stands for {flag_of(twice)} in {form}: drop the flag, or all words")
        return {name: [word] if self._fields[name][0].metadata["several"] else word for name, word in values.items()}

    def _flags(self) -> list[str]:
        return [flag for action in self.parser._actions for flag in action.option_strings if flag.startswith("--")]

    def _complete_flag(self, word: str) -> str:
        """Complete a shortened flag: `--train_d=a_b` becomes `--train-data=a_b`. Other words are unchanged."""
        if not word.startswith("--") or word == "--":
            return word
        name, sign, value = word.partition("=")
        name = name.replace("_", "-")
        flags = self._flags()
        matches = [name] if name in flags else [flag for flag in flags if flag.startswith(name)]
        if len(matches) > 1:
            raise OptionsError(f"{name} is short for several options: choose one of {', '.join(matches)}")
        if not matches:
            raise OptionsError(f"unknown option {name}{self._suggest(name, flags)}")
        return matches[0] + sign + value

    def _read_config(self, path: Path) -> dict[str, Any]:
        try:
            content, _ = read_yaml(path)
            if content is None:
                return {}
            if not isinstance(content, dict):
                found = "list" if isinstance(content, list) else f"value {str(content)[:40]!r}"
                raise OptionsError(f"expected lines of the form 'option: value', not one {found}")
            pairs = [(key.replace("-", "_"), value) for key, value in content.items()]
            return self.checked(unique_dict([(self._aliases.get(name, name), value) for name, value in pairs]))
        except TextError as error:
            raise OptionsError(f"--config {path}: {error.describe('give a YAML file of options')}") from None
        except OptionsError as error:
            raise OptionsError(f"--config {path}: {error}") from None


def _has_literal_dollar(path: str) -> bool:
    """Whether a $ that the shell has left in a path is part of the name; in '$SCRATCH/run' it cannot be meant so."""
    return "$" in path and not re.match(r"\$(\w+|\{\w+\})/", path)


def _format_positionals(sections: Sequence[type[Options]]) -> list[str]:
    fields = [(field, hints_of(section)) for section in sections for field in fields_of(section)]
    return [
        f"{_metavar(field)}{'...' if unwrap_optional(hints[field.name])[0] is tuple else ''} "
        for field, hints in fields
        if field.metadata["positional"]
    ]


def _metavar(field: dataclasses.Field[Any]) -> str:
    return str(field.metadata["metavar"] or field.name.split("_")[-1].upper())


def _add_option(group: Any, field: dataclasses.Field[Any], hint: Any) -> None:
    default = default_of(field)
    kind, _ = unwrap_optional(hint)
    flag = flag_of(field.name)
    add = functools.partial(group.add_argument, dest=field.name)
    text = field.metadata["help"].replace("%", "%%")  # which argparse would expand
    if kind is bool and default:
        add(flag, action=argparse.BooleanOptionalAction, help=f"{text} (default {flag})")
        return
    if kind is bool:
        add(flag, action="store_true", help=text)
        add(flag_of("no_" + field.name), action="store_false", help=argparse.SUPPRESS)
        return
    choices = field.metadata["choices"]
    notes = [f"one of {', '.join(choices())}"] if choices else []
    notes += [] if default in (None, (), {}) else [f"default {format_default(default)}"]
    if notes:
        text += f" ({'; '.join(notes)})".replace("%", "%%")
    if field.metadata["positional"]:
        group.add_argument(field.name, nargs="*" if kind is tuple else "?", metavar=_metavar(field), help=text)
    else:
        flags = [flag_of(name) for name in (field.name, field.metadata["also"]) if name]
        words: dict[str, Any] = {"nargs": "+"} if field.metadata["several"] else {}
        if field.metadata["as_switch"] is not None:
            words = {"nargs": "?", "const": True}
        add(*flags, metavar=_metavar(field), help=text, **words)


def format_default(default: Any) -> str:
    """A default value as it would be written on the command line."""
    if isinstance(default, tuple):
        return ",".join(default)
    return f"{default:g}" if isinstance(default, float) else str(default)


def run(prog: str, main: Callable[[], int | None]) -> NoReturn:
    """Run a command and exit with the code that it returns, or with that of an NnloError, which rank 0 prints.

    After an MpiFault, the processes do not know of one another. All but the first exit with 0, so that the launcher
    does not end the first one before it has printed the error. Under a launcher that gives no size, rank 1 reports it
    too, since rank 0 may take itself for the only process.
    """
    # A training goes on if its messages fill a disk, or if nobody reads them any more, as after `| head`.
    if sys.stdout is sys.__stdout__ and sys.stdout is not None:
        sys.stdout = _safe_stream(sys.stdout)
    if sys.stderr is sys.__stderr__ and sys.stderr is not None:
        sys.stderr = _safe_stream(sys.stderr)
    atexit.unregister(gc.unfreeze)  # which `nnlo.runtime.fast_import` has registered for scripts
    try:
        code = main()
    except NnloError as error:
        reports = launched_rank() == 0 or (launched_rank() == 1 and isinstance(error, MpiFault) and is_size_unknown())
        if reports:
            report_error(error)
            log_fatal_error(str(error))
            LOG.debug("the error that ends this job", exc_info=error)
            print(f"{prog}: {' '.join(str(error).splitlines())}", file=sys.stderr, flush=True)
            if isinstance(error, MpiFault) and is_started_by_srun():
                time.sleep(_LATE_RANKS_SECONDS)
        sys.exit(0 if isinstance(error, MpiFault) and not reports else error.exit_code)
    except KeyboardInterrupt:
        print(f"{prog}: interrupted: weights that were not saved are lost", file=sys.stderr, flush=True)
        sys.exit(1)
    if not code and launched_rank() == 0:
        report_success()
    sys.exit(code or 0)


class _SafeStream(FileIO):
    """The file behind a standard stream. What cannot be written is dropped; for standard output, a warning says so."""

    warned = False

    def write(self, data: Any, /) -> int:
        try:
            return super().write(data)
        except OSError as error:
            if self.fileno() == 1 and error.errno != errno.EPIPE and not self.warned:
                self.warned = True
                LOG.warning("standard output cannot be written (%s): some of it is missing", error.strerror)
            return len(data)


def _safe_stream(stream: TextIO) -> TextIO:
    """The same stream, whose writes do not fail. Characters that its encoding lacks are escaped."""
    buffer = BufferedWriter(_SafeStream(stream.fileno(), "w", closefd=False))
    return TextIOWrapper(buffer, stream.encoding, "backslashreplace", line_buffering=bool(stream.line_buffering))

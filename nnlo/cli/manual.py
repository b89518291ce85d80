"""Writes tables of all options of a command into the Markdown files of the documentation.

    python -m nnlo.cli.manual docs/reference/options.md docs/reference/combinations.md    # what `make options` runs

It replaces the text between `<!-- options NAME -->`, or `<!-- options NAME GROUP -->` for a single group of options,
and `<!-- /options -->`. The NAME `combinations` stands for the tables of what goes with what.
"""

from __future__ import annotations

import argparse
import importlib
import re
import sys
from collections.abc import Collection, Iterator
from pathlib import Path

from nnlo.algos import MODES
from nnlo.cli.command import Command, format_default
from nnlo.combinations import RULES, Rule, split_terms
from nnlo.options import default_of
from nnlo.resolve.defaults import optimizes_on_workers

#: The modules of commands that are not drivers.
_COMMANDS = {
    "check": "nnlo.check.command",
    "doctor": "nnlo.doctor.command",
    "landscape": "nnlo.cli.landscape",
    "supervise": "nnlo.supervisor.command",
    "send": "nnlo.cli.send",
    "pmi": "nnlo.cli.pmi",
}
_MARKED = re.compile(r"(<!-- options (\w+)(?: (\w+))? -->\n).*?(<!-- /options -->)", re.DOTALL)
#: The flags, the default and the description of an option.
Row = tuple[str, str, str]


def format_tables(command: Command, only: str | None = None, known: Collection[Row] = ()) -> str:
    """A table for each group of options, or only for the one called `only`. Of `known` rows, it names the flags."""
    tables = []
    repeated = []
    for group in command.parser._action_groups:
        if only not in (None, group.title) or (known and group.title == "General"):
            continue
        rows = list(_option_rows(command, group))
        repeated += [re.sub(r" [A-Z][^`]*", "", row[0]) for row in rows if row in known]
        if new := [row for row in rows if row not in known]:
            lines = [f"### {group.title or ''}", "", "| option | description |", "| --- | --- |"]
            for flags, default, description in new:
                cells = flags, f"{description} (default {default})" if default else description
                lines.append("| " + " | ".join(cell.replace("|", "\\|") for cell in cells) + " |")
            tables.append("\n".join([*lines, ""]))
    if repeated:
        tables.append(f"It also takes these [options of TrainingDriver](#trainingdriver): {', '.join(repeated)}.\n")
    return "\n".join(tables)


def _option_rows(command: Command, group: argparse._ArgumentGroup) -> Iterator[Row]:
    """(option, default, description) of each option in a group, except those that the help hides."""
    for action in group._group_actions:
        field = command.field(action.dest)
        if action.help == argparse.SUPPRESS:
            continue
        if field is None:
            yield _format_flags(action), "", _escape_markdown((action.help or "") % {"prog": command.parser.prog})
            continue
        default = default_of(field)
        shown = "on" if default is True else _as_code(format_default(default))
        if default is None or default is False or default in ((), {}):
            shown = ""
        description = _escape_markdown(field.metadata["help"])
        if choices := field.metadata["choices"]:
            description += f"; one of {', '.join(map(_as_code, choices()))}"
        yield _format_flags(action), shown, description


def _format_flags(action: argparse.Action) -> str:
    """The flags of an option, with a placeholder for the value."""
    metavar = str(action.metavar or "")
    return ", ".join(_as_code(f"{flag} {metavar}".strip()) for flag in action.option_strings) or _as_code(metavar)


def _as_code(text: str) -> str:
    return f"`{text}`"


def _escape_markdown(text: str) -> str:
    return text.replace("<", "&lt;").replace("*", "\\*")


def format_combinations() -> str:
    """The modes that take no --optimizer, and a list for each group of rules."""
    without = [name for name in MODES if not (MODES[name].needs_optimizer or optimizes_on_workers({"mode": name}))]
    others = ", ".join(map(_as_code, without))
    lines = [
        "## Options of each mode",
        "",
        "The headings in [Options](options.md#trainingdriver) name the modes that take each option.",
        f"All modes take `--optimizer` and its settings, except {others}.",
    ]
    for title, rules in RULES.items():
        lines += ["", f"## {title}", ""]
        lines += map(_format_rule, rules)
    return "\n".join([*lines, ""])


def _format_rule(rule: Rule) -> str:
    """A list item with the rule's terms. Its message would repeat them."""
    words = ["-", _format_terms(rule.subjects)]
    if rule.beside:
        words += ["**with**", _format_terms(rule.beside)]
    if rule.without:
        words += ["**without**", _format_terms(rule.without)]
    if rule.warns:
        words.append("*(warning)*")
    return " ".join(words)


def _format_terms(terms: str) -> str:
    return "; ".join(_as_code(term) if term.startswith("--") else _escape_markdown(term) for term in split_terms(terms))


def fill_tables(text: str) -> str:
    """`text` with new tables between its markers."""
    training = command_of("TrainingDriver")
    training_rows = [row for group in training.parser._action_groups for row in _option_rows(training, group)]

    def fill(match: re.Match[str]) -> str:
        opening, name, group, closing = match.groups()
        known = [] if name == "TrainingDriver" else training_rows
        tables = format_combinations() if name == "combinations" else format_tables(command_of(name), group, known)
        return f"{opening}\n{tables}\n{closing}"

    return _MARKED.sub(fill, text)


def command_of(name: str) -> Command:
    """The command line of a driver, or of a subcommand of `nnlo`."""
    command: Command = importlib.import_module(_COMMANDS.get(name) or f"nnlo.drivers.{name}").command()
    return command


def main(paths: list[str]) -> None:
    for path in map(Path, paths):
        path.write_text(fill_tables(path.read_text(encoding="utf-8")), encoding="utf-8")


if __name__ == "__main__":
    main(sys.argv[1:])

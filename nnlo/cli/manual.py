"""Writes tables of all options of a command into the Markdown files of the documentation.

    python -m nnlo.cli.manual docs/reference/options.md docs/reference/combinations.md    # what `make options` runs

It replaces the text between `<!-- options NAME -->`, or `<!-- options NAME GROUP -->` for a single group of options,
and `<!-- /options -->`. The NAME `combinations` stands for the tables of what goes with what.
"""

from __future__ import annotations

import argparse
import dataclasses
import importlib
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from nnlo.algos import MODES
from nnlo.cli.command import Command, format_default
from nnlo.combinations import RULES, Rule, split_terms
from nnlo.options import default_of, flag_of
from nnlo.training.config.core import option_names

#: The modules of commands that are not drivers.
_COMMANDS = {
    "check": "nnlo.check.command",
    "doctor": "nnlo.doctor.command",
    "landscape": "nnlo.cli.landscape",
    "supervise": "nnlo.supervisor.command",
    "send": "nnlo.cli.send",
}
_MARKED = re.compile(r"(<!-- options (\w+)(?: (\w+))? -->\n).*?(<!-- /options -->)", re.DOTALL)


def format_tables(command: Command, only: str | None = None) -> str:
    """A table for each group of options, or only for the one called `only`."""
    groups = [(group.title, list(_option_rows(command, group))) for group in command.parser._action_groups]
    return "\n".join(_format_table(title or "", rows) for title, rows in groups if rows and only in (None, title))


def _format_table(title: str, rows: list[tuple[str, str, str]]) -> str:
    lines = [f"### {title}", "", "| option | default | description |", "| --- | --- | --- |"]
    return "\n".join([*lines, *(f"| {' | '.join(map(_escape_cell, row))} |" for row in rows), ""])


def _option_rows(command: Command, group: argparse._ArgumentGroup) -> Iterator[tuple[str, str, str]]:
    """(option, default, description) of each option in a group, except those that the help hides."""
    for action in group._group_actions:
        field = command.field(action.dest)
        if action.help == argparse.SUPPRESS:
            continue
        if field is None:
            yield _format_flags(action), "", _escape_markdown((action.help or "") % {"prog": command.parser.prog})
        else:
            yield _format_flags(action), _format_default(field), _describe(field)


def _format_default(field: dataclasses.Field[Any]) -> str:
    """The default as Markdown; empty for None, False and empty collections."""
    default = default_of(field)
    if default is None or default is False or default in ((), {}):
        return ""
    return "on" if default is True else _as_code(format_default(default))


def _describe(field: dataclasses.Field[Any]) -> str:
    """The description of an option, and its choices."""
    choices = field.metadata["choices"]
    return _escape_markdown(field.metadata["help"]) + (
        f"; one of {', '.join(map(_as_code, choices()))}" if choices else ""
    )


def _format_flags(action: argparse.Action) -> str:
    """The flags of an option, with a placeholder for the value."""
    metavar = str(action.metavar or "")
    return ", ".join(_as_code(f"{flag} {metavar}".strip()) for flag in action.option_strings) or _as_code(metavar)


def _as_code(text: str) -> str:
    return f"`{text}`"


def _escape_markdown(text: str) -> str:
    """Escape characters that Markdown would interpret."""
    return text.replace("<", "&lt;").replace("*", "\\*")


def _escape_cell(text: str) -> str:
    """Escape |, which would end a table cell."""
    return text.replace("|", "\\|")


def format_combinations() -> str:
    """A table of the options of each mode, and one for each group of rules."""
    lines = ["## Options of each mode", "", "| mode | takes |", "| --- | --- |"]
    for name in MODES:
        flags = [_as_code(flag_of(option)) for option in sorted(option_names(MODES[name].options))]
        if MODES[name].needs_optimizer:
            flags.insert(0, "`--optimizer` and its settings")
        lines.append(f"| `{name}` | {', '.join(flags)} |")
    for title, rules in RULES.items():
        lines += [
            "",
            f"## {title}",
            "",
            "| option or situation | with | without | result |",
            "| --- | --- | --- | --- |",
        ]
        lines += map(_format_rule, rules)
    return "\n".join([*lines, ""])


class _Placeholders(dict[str, str]):
    def __missing__(self, name: str) -> str:
        return name.upper()


def _format_rule(rule: Rule) -> str:
    """A row with the rule's terms, and its message for the first of them."""
    columns = [split_terms(terms) for terms in (rule.subjects, rule.beside, rule.without)]
    cells = ["; ".join(_as_code(term) if term.startswith("--") else term for term in terms) for terms in columns]
    message = rule.message.format_map(_Placeholders(subject=columns[0][0], other=rule.beside.partition(" | ")[0]))
    cells.append(f"**{'warning' if rule.warns else 'refused'}:** {_escape_markdown(message)}")
    return f"| {' | '.join(cells)} |"


def fill_tables(text: str) -> str:
    """`text` with new tables between its markers."""

    def fill(match: re.Match[str]) -> str:
        opening, name, group, closing = match.groups()
        tables = format_combinations() if name == "combinations" else format_tables(command_of(name), group)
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

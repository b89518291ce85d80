"""Runs a page of the documentation as a reader would: its files, its commands and its Python, from top to bottom.

A block with a title is a file of that name. `sh` blocks are commands, `python` blocks share one namespace, and `text`
is read, not run. The file of a `diff` is its new side. A comment on the line before a block says what is special:

    <!-- exits 2 -->      these commands end with that code
    <!-- not run -->      these are not run
    <!-- says -->         every line here is in what the last commands wrote; ... stands for anything
    <!-- warns A | B -->  this block gets warnings of nnlo with these words, which the text around it announces

Any other warning of nnlo fails the page, unless a block that is marked `says` shows it.
"""

from __future__ import annotations

import importlib
import io
import logging
import os
import re
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from nnlo.logs import LOG

FENCE = re.compile(
    r"^(?:<!-- (?P<mark>[^\n]*) -->\n)?```(?P<language>\w+)(?: title=\"(?P<title>[^\"]+)\")?\n(?P<text>.*?)^```$",
    re.MULTILINE | re.DOTALL,
)
DRIVERS = ("TrainingDriver", "OptimizationDriver", "GetData", "PlotHistory")
#: Ends a command that hangs. Beside other tests, one can take four times as long as on an idle machine.
TIMEOUT = 240.0
#: A warning as a script prints it, or as a line of a driver's log.
WARNING = re.compile(r"(nnlo: |\d s  \w+ \d+  )warning: ")


@dataclass(frozen=True)
class Block:
    """A fenced block; `line` is where it begins, from 1."""

    language: str
    title: str | None
    mark: str | None
    text: str
    line: int

    def read_mark(self, word: str) -> str:
        """What follows `word` in the mark; empty if the block has no such mark."""
        first, _, rest = (self.mark or "").partition(" ")
        return rest if first == word else ""

    def side(self, sign: str) -> str:
        """The file of a diff: "-" before the change, and "+" after it."""
        return "".join(f"{line[1:]}\n" for line in self.text.splitlines() if line[:1] in ("", " ", sign))


def blocks_of(text: str) -> list[Block]:
    return [
        Block(m["language"], m["title"], m["mark"], m["text"], text.count("\n", 0, m.start("language")) + 1)
        for m in FENCE.finditer(text)
    ]


@dataclass
class Reader:
    """Who follows a page in `folder`, with `variables` on top of the environment, and the commands in `first`."""

    folder: Path
    variables: Mapping[str, str] = field(default_factory=dict)
    first: Sequence[Path] = ()
    #: Words of warnings that are due to this machine, and that no page has to announce.
    tolerated: Sequence[str] = ()
    timeout: float = TIMEOUT
    said: str = ""
    #: The warnings that the page has not announced so far, each after the place of its block.
    unannounced: list[tuple[str, str]] = field(default_factory=list)

    def follow(self, page: Path) -> None:
        """Run the page. AssertionError or the block's own error, which name the page and the line."""
        names: dict[str, Any] = {"__name__": "__main__"}
        with self._at_home():
            for block in blocks_of(page.read_text(encoding="utf-8")):
                self.do(block, f"{page.name}:{block.line}", names)
        self.check_warnings()

    def check_warnings(self) -> None:
        """AssertionError if a block has got a warning that is not announced."""
        lines = [f"{where}: {text}" for where, text in self.unannounced]
        assert not lines, "warnings that are not announced:\n" + "\n".join(lines)

    def do(self, block: Block, where: str, names: dict[str, Any]) -> None:
        if block.title:
            text = block.side("+") if block.language == "diff" else block.text
            (self.folder / block.title).write_text(text, encoding="utf-8")
        elif block.mark == "not run":
            return
        elif block.language == "sh":
            wanted = int(block.read_mark("exits") or 0)
            code = self.run(block.text)
            assert code == wanted, f"{where}: exit code {code}, not {wanted}\n{self.said}"
            self._note_warnings(block, where, filter(WARNING.search, self.said.splitlines()))
        elif block.language == "python":
            with _collect_warnings() as warnings:
                exec(compile("\n" * block.line + block.text, where, "exec"), names)
            self._note_warnings(block, where, warnings)
        elif block.mark == "says":
            missing = [line for line in block.text.splitlines() if not is_in(line, self.said)]
            assert not missing, f"{where}: not said: {missing}\n{self.said}"
            shown = [line for line in block.text.splitlines() if "warning: " in line]
            self.unannounced = [
                (place, text)
                for place, text in self.unannounced
                if not (text in self.said and any(is_in(line, text) for line in shown))
            ]

    def _note_warnings(self, block: Block, where: str, warnings: Iterable[str]) -> None:
        """Keep the warnings that the block's mark does not announce. AssertionError if it announces others."""
        warnings = list(warnings)
        mark = block.read_mark("warns")
        announced = mark.split(" | ") if mark else []
        missing = [words for words in announced if not is_in(words, "\n".join(warnings))]
        assert not missing, f"{where}: no warning says {missing}: {warnings}"
        allowed = [*announced, *self.tolerated]
        self.unannounced += [(where, text) for text in warnings if not any(is_in(words, text) for words in allowed)]

    def run(self, script: str) -> int:
        """Run commands; the exit code. Where all are drivers of ours they run in this process, which is quicker."""
        commands = [shlex.split(line) for line in script.replace("\\\n", "").splitlines()]
        if not all(words[0] in DRIVERS for words in commands):
            return self.shell(script)
        self.said = ""
        return next((code for words in commands if (code := self.drive(words))), 0)

    def drive(self, words: list[str]) -> int:
        """What `sys.exit` gets from a driver."""
        code = 0
        with io.StringIO() as heard, redirect_stdout(heard), redirect_stderr(heard):
            try:
                importlib.import_module(f"nnlo.drivers.{words[0]}").main(words[1:])
            except SystemExit as end:
                code = int(end.code or 0)
            self.said += heard.getvalue()
        return code

    def shell(self, script: str) -> int:
        """Run commands; their exit code. What they start is gone afterwards, whatever happens."""
        path = os.pathsep.join(map(str, (*self.first, Path(sys.executable).parent, os.environ["PATH"])))
        process = subprocess.Popen(
            ["bash", "-euc", script],
            cwd=self.folder,
            env={**os.environ, **self.variables, "PATH": path},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )
        try:
            self.said, _ = process.communicate(timeout=self.timeout)
        finally:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)
                process.wait()
        return process.returncode

    @contextmanager
    def _at_home(self) -> Iterator[None]:
        """In the folder and with the variables; the modules imported from there are forgotten afterwards."""
        before, environment = Path.cwd(), dict(os.environ)
        os.chdir(self.folder)
        os.environ.update(self.variables)
        sys.path.insert(0, str(self.folder))
        try:
            yield
        finally:
            sys.path.remove(str(self.folder))
            os.environ.clear()
            os.environ.update(environment)
            os.chdir(before)
            for name, module in list(sys.modules.items()):
                if str(getattr(module, "__file__", None) or "").startswith(f"{self.folder}{os.sep}"):
                    del sys.modules[name]


@contextmanager
def _collect_warnings() -> Iterator[list[str]]:
    """Yield the texts that nnlo logs as warnings in this process."""
    texts: list[str] = []

    def collect(record: logging.LogRecord) -> bool:
        if record.levelno == logging.WARNING:
            texts.append(record.getMessage())
        return True

    LOG.addFilter(collect)  # a driver replaces the handlers
    try:
        yield texts
    finally:
        LOG.removeFilter(collect)


def is_in(line: str, said: str) -> bool:
    """Whether the parts of a line, between its `...`, are in one line that was said."""
    pattern = ".*".join(re.escape(part.strip()).replace(r"\ ", r"\s+") for part in line.split("..."))
    return re.search(pattern, said) is not None

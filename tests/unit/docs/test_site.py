"""The documentation is whole: flags and links exist, tables are up to date, the site loads from nowhere else."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tomllib
from html.parser import HTMLParser
from importlib.util import find_spec
from pathlib import Path

import pytest

from docs.pictures import design
from nnlo.cli.command import Command
from nnlo.cli.manual import command_of, fill_tables, format_tables
from nnlo.main import COMMANDS
from tests.support.pages import Reader, blocks_of, is_in

ROOT = Path(__file__).parents[3]
DOCS = ROOT / "docs"
PAGES = {str(path.relative_to(DOCS)): path.read_text() for path in sorted(DOCS.rglob("*.md"))}
SCRIPTS = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["scripts"]
DRIVERS = [*(name for name in SCRIPTS if name != "nnlo"), *COMMANDS]
WRONG = {"--batches", "--epoch", "--checkpoint-int", "--no"}
"""What pages write that is no flag: a wrong one, two that are shortened, and the beginning of `--no-NAME`."""
ELSEWHERE = {
    "--out",
    "--docs",
    "--shapes",
    "--problems",
    "--seeds",
    "--modes",
    "--speeds",
    "--with-ft",
    "--parameters",
    "--workers",
    "--batch-seconds",
    "--link",
    "--ranks",
}
"""Flags of the benchmarks."""
OWN = {"--trim"}
"""Flags of a mode that a page defines."""
LAUNCHERS = {
    "--nodes",
    "--mpi",
    "--bind-to",
    "--block-signal",
    "--cpu-bind",
    "--depth",
    "--ntasks",
    "--cpus-per-task",
    "--signal",
    "--batch",
    "--mca",
    "--no-kill",
    "--export",
    "--overlap",
    "--kill-on-bad-exit",
    "--open-mode",
    "--oversubscribe",
    "--pty",
    "--shm-size",
    "--smpiargs",
    "--gpus-per-task",
    "--gpus-per-node",
    "--gres-flags",
}
"""Flags of srun, sbatch, scancel, mpirun, mpiexec, env and docker."""


def known(command: Command) -> set[str]:
    return {option for action in command.parser._actions for option in action.option_strings}


@pytest.mark.sampled(29)
@pytest.mark.parametrize("page", PAGES)
def test_every_flag_exists(page: str) -> None:
    text = re.sub(r"<!--.*?-->|^#SBATCH.*$", "", PAGES[page], flags=re.MULTILINE)
    flags = set(re.findall(r"(?<![\w-])--[a-z][a-z\d-]*[a-z\d]", text))
    if page == "benchmarks.md":
        scripts = "".join(path.read_text() for path in (ROOT / "benchmarks").rglob("*.py"))
        flags -= set(re.findall(r"--[a-z\d-]+", scripts))
    assert flags - WRONG - ELSEWHERE - OWN - LAUNCHERS <= set().union(*(known(command_of(name)) for name in DRIVERS))


@pytest.mark.parametrize("page", PAGES)
def test_every_block_is_one_that_is_run_or_says_why_not(page: str) -> None:
    blocks = blocks_of(PAGES[page])
    assert len(blocks) * 2 == len(re.findall(r"^ *```", PAGES[page], re.MULTILINE))
    for block in blocks:
        assert block.language in ("sh", "python", "text") or (block.language == "diff" and block.title)
        assert block.mark is None or re.fullmatch(r"says|not run|exits [12]|warns .+", block.mark)


@pytest.mark.parametrize("page", PAGES)
def test_every_link_leads_somewhere(page: str) -> None:
    prose = re.sub(r"^```.*?^```$", "", PAGES[page], flags=re.MULTILINE | re.DOTALL)
    for target in re.findall(r"\]\(([^)\s]+)\)", prose):
        assert not re.match(r"\w+:", target), f"{target} is on another host"
        name, _, anchor = target.partition("#")
        path = (DOCS / page).parent / name if name else DOCS / page
        assert path.is_file(), target
        assert not anchor or anchor in anchors(path.read_text()), target


def anchors(text: str) -> set[str]:
    titles = re.findall(r"^#+ (.+)$", text, re.MULTILINE)
    return {re.sub(r"[^\w]+", "-", title.lower()).strip("-") for title in titles}


def test_tables_of_options_are_up_to_date() -> None:
    text = PAGES["reference/options.md"]
    assert all(f"<!-- options {name}" in text for name in DRIVERS if name != "MPIGDriver")  # it has none of its own
    assert text.count("| `--labels-name NAME` |") == 1
    assert text == fill_tables(text), "make options writes them anew"


def test_the_table_of_combinations_is_up_to_date() -> None:
    text = PAGES["reference/combinations.md"]
    assert "- `--hogwild` **with** `--n-masters`\n" in text
    assert text == fill_tables(text), "make options writes it anew"


@pytest.mark.parametrize("driver", DRIVERS)
def test_a_table_has_every_option_once(driver: str) -> None:
    table, command = format_tables(command_of(driver)), command_of(driver)
    shown = [action for action in command.parser._actions if action.help != "==SUPPRESS=="]
    assert len(re.findall(r"^\| (?!option|---)", table, re.MULTILINE)) == len(shown)
    for action in shown:
        for option in action.option_strings:
            assert len(re.findall(rf"`{option}[ `]", table)) == 1


def test_what_a_table_says() -> None:
    table = format_tables(command_of("TrainingDriver"))
    assert (
        "| `--batch N` | samples per batch, or in a named --mode, per batch and worker; "
        "all: all training samples (default `100`) |" in table
    )
    assert "| `--seed N` | seed for all random numbers (default `0`) |" in table
    assert re.search(r"`--fused`, `--no-fused` \|[^|]*\(default on\) \|", table)
    assert "| `--overwrite` | replace existing output files |" in table
    assert re.search(r"`--wait WAIT` \|[^|]*; one of `sleep`, `spin` \(default `sleep`\) \|", table)
    assert "'val_loss,&lt;,4'" in table


def test_only_what_is_between_the_markers_is_written() -> None:
    text = "before\n<!-- options GetData -->\nstale words\n<!-- /options -->\nafter\n"
    new = fill_tables(text)
    assert new.startswith("before\n<!-- options GetData -->\n") and new.endswith("\n<!-- /options -->\nafter\n")
    assert "--dest" in new and "stale" not in new
    assert fill_tables(new) == new


def test_the_pictures_of_the_design_are_up_to_date(tmp_path: Path) -> None:
    design.main(tmp_path)
    drawn = {path.name: path.read_text() for path in tmp_path.iterdir()}
    assert len(drawn) == 6
    for name, picture in drawn.items():
        assert (DOCS / "pictures" / name).read_text() == picture, "python -m docs.pictures.design draws them anew"
        assert f"(pictures/{name})" in PAGES["design.md"]


# The runner of the pages: it notices what goes wrong.

PAGE = """
```python title="mine.py"
value = 3
```

```sh
python -c "import mine; print('it is', mine.value)"
```

<!-- says -->
```text
it ... 3
```

```python
import mine
assert mine.value == 3
```
"""


def follow(folder: Path, text: str) -> None:
    (folder / "page.md").write_text(text)
    Reader(folder).follow(folder / "page.md")


def test_a_page_is_followed(tmp_path: Path) -> None:
    assert [block.language for block in blocks_of(PAGE)] == ["python", "sh", "text", "python"]
    follow(tmp_path, PAGE)
    assert "mine" not in sys.modules


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("it ... 3", "it is 4"),
        ("assert mine.value == 3", "assert mine.value == 4"),
        ("print('it is', mine.value)", "raise SystemExit(2)"),
        ("```sh", "<!-- exits 1 -->\n```sh"),
        ("value = 3", "value = 4"),
        ("<!-- says -->", "<!-- says -->\n```text\nno\n```"),
    ],
)
def test_a_page_that_is_wrong_is_noticed(old: str, new: str, tmp_path: Path) -> None:
    assert old in PAGE
    with pytest.raises(AssertionError):
        follow(tmp_path, PAGE.replace(old, new))


SCRIPT_WARNS = "```sh\necho 'nnlo: warning: the rate is 0'\n```\n"
DRIVER_WARNS = "```sh\necho '   1.234 s  rank 0  warning: the rate is 0'\n```\n"
PYTHON_WARNS = "```python\nfrom nnlo.logs import LOG\nLOG.warning('the rate is %d', 0)\n```\n"


@pytest.mark.parametrize("block", [SCRIPT_WARNS, DRIVER_WARNS, PYTHON_WARNS], ids=["script", "driver", "python"])
def test_a_warning_needs_a_mark_with_its_words(block: str, tmp_path: Path) -> None:
    follow(tmp_path, f"<!-- warns rate is 0 -->\n{block}")
    with pytest.raises(AssertionError, match=r"not announced:\s+page.md:1: .*the rate is 0"):
        follow(tmp_path, block)
    with pytest.raises(AssertionError, match=r"no warning says \['BatchNorm'\]"):
        follow(tmp_path, f"<!-- warns rate is 0 | BatchNorm -->\n{block}")


def test_the_output_that_a_page_shows_announces_a_warning(tmp_path: Path) -> None:
    says = "<!-- says -->\n```text\nwarning: the rate is ...\n```\n"
    follow(tmp_path, SCRIPT_WARNS + says)
    with pytest.raises(AssertionError, match="not announced"):
        follow(tmp_path, SCRIPT_WARNS.replace("is 0", "is 0'; echo 'nnlo: warning: another") + says)


def test_parts_of_a_line() -> None:
    assert is_in("a ... c", "x a b  c y") and is_in("a b", "a  b")
    assert not is_in("a ... c", "a\nc") and not is_in("a.c", "abc")


# The site.

LOADING = {"src", "srcset", "poster", "data"}


class Loads(HTMLParser):
    """What a browser fetches for a page, without a click."""

    def __init__(self) -> None:
        super().__init__()
        self.found: list[str] = []

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        values = {name: value or "" for name, value in attrs}
        self.found += [values[name] for name in LOADING & values.keys()]
        if tag == "link" and values.get("rel") not in ("canonical", "next", "prev"):
            self.found.append(values.get("href", ""))


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    if not find_spec("mkdocs"):
        pytest.skip("no mkdocs: pip install '.[docs]' -c constraints.txt")
    folder = tmp_path_factory.mktemp("site")
    # The collector would search the syntax trees of all modules again and again.
    program = "import gc\ngc.disable()\nfrom mkdocs.__main__ import cli\ncli()"
    command = [sys.executable, "-c", program, "build", "--strict", "--site-dir", str(folder)]
    variables = {**os.environ, "NO_MKDOCS_2_WARNING": "1"}
    done = subprocess.run(command, cwd=ROOT, env=variables, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return folder


@pytest.mark.slow
def test_the_site_is_built(site: Path) -> None:
    for page in PAGES:
        assert (site / page).with_suffix(".html").is_file()
    python = (site / "reference" / "python.html").read_text()
    for name in (
        "MPIManager",
        "Algo",
        "ModelBuilder",
        "ModelPytorch",
        "Data",
        "H5Data",
        "Callback",
        "Schedule",
        "Costs",
    ):
        assert f'class="doc doc-object-name doc-class-name">{name}<' in python
    assert "Args:" not in python and "language-pycon" in python


@pytest.mark.slow
def test_no_page_loads_from_another_host(site: Path) -> None:
    pages = list(site.rglob("*.html"))
    for page in pages:
        parser = Loads()
        parser.feed(page.read_text())
        assert parser.found
        assert [url for url in parser.found if re.match(r"(https?:)?//", url)] == [], page
    for style in site.rglob("*.css"):
        assert not re.search(r"(@import|url\()[\s\"']*(https?:)?//", style.read_text()), style

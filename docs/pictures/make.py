"""Makes the pictures of pages anew, by following them: python -m docs.pictures.make (from the checkout, in .venv)."""

from __future__ import annotations

import re
import shutil
import tempfile
from pathlib import Path

from tests.support.pages import Reader

PICTURES = Path(__file__).parent
PAGES = (PICTURES.parent / "tutorial.md", PICTURES.parent / "howto" / "search.md")
#: From a longer search than its page runs.
KEPT = {"search_parallel.png"}


def redraw(page: Path) -> None:
    with tempfile.TemporaryDirectory() as folder:
        Reader(Path(folder), {"MPLBACKEND": "Agg"}).follow(page)
        for name in set(re.findall(r"pictures/(\S+\.png)\)", page.read_text())) - KEPT:
            shutil.copy(next(Path(folder).rglob(name)), PICTURES / name)


def main() -> None:
    for page in PAGES:
        redraw(page)


if __name__ == "__main__":
    main()

"""Makes the pictures of pages anew, by following them: python -m docs.pictures.make (from the checkout, in .venv)."""

from __future__ import annotations

import re
import shutil
import tempfile
from pathlib import Path

from tests.support.pages import Reader

PICTURES = Path(__file__).parent
PAGES = (PICTURES.parent / "tutorial.md", PICTURES.parent / "howto" / "search-objectives.md")


def redraw(page: Path) -> None:
    with tempfile.TemporaryDirectory() as folder:
        Reader(Path(folder), {"MPLBACKEND": "Agg"}).follow(page)
        for name in re.findall(r"pictures/(\S+\.png)\)", page.read_text()):
            shutil.copy(next(Path(folder).rglob(name)), PICTURES / name)


def main() -> None:
    for page in PAGES:
        redraw(page)


if __name__ == "__main__":
    main()

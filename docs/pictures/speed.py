"""Draws the README's table of speeds as bars: python -m docs.pictures.speed (from the checkout)."""

from __future__ import annotations

import re
from pathlib import Path

from docs.pictures.drawing import Picture

PICTURES = Path(__file__).parent
README = PICTURES.parents[1] / "README.md"
ROW_HEIGHT = 44
TOP = 44
LEFT = 20
#: The length of a bar with DDP's speed.
UNIT = 160


def read_speeds() -> dict[str, str]:
    """The speed relative to DDP in each row of the README's table."""
    return dict(re.findall(r"^\| ([^|]+) \|[^|]*\| ([\d.]+) \|$", README.read_text(), re.MULTILINE))


def draw() -> Picture:
    speeds = read_speeds()
    bottom = TOP + ROW_HEIGHT * len(speeds)
    picture = Picture("The speed of nnlo relative to DDP", bottom + 28)
    picture.text(LEFT, 26, "The speed of nnlo relative to DDP", "left strong")
    for row, (training, speed) in enumerate(speeds.items()):
        top = TOP + ROW_HEIGHT * row
        picture.text(LEFT, top + 12, training, "left")
        picture.box(LEFT, top + 18, UNIT * float(speed), 16, "first" if float(speed) >= 1 else "second")
        picture.text(LEFT + UNIT * max(1, float(speed)) + 6, top + 31, speed, "left strong")
        picture.line(LEFT + UNIT, top + 16, LEFT + UNIT, top + 38)
    picture.text(LEFT + UNIT, bottom + 10, "DDP = 1", "middle small")
    return picture


if __name__ == "__main__":
    (PICTURES / "speed.svg").write_text(draw().svg(), encoding="utf-8")

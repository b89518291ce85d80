"""Draws one step with split batches, for the README: python -m docs.pictures.split (from the checkout)."""

from __future__ import annotations

from pathlib import Path

from docs.pictures.drawing import Picture

PATH = Path(__file__).parent / "split.svg"
COLOURS = ("first", "second", "third")
LEFT = 110
COLUMN = 136
GAP = 11
HEIGHT = 30
#: The top of each row of boxes.
BATCH, PARTS, MEAN, STEPS = 16, 72, 146, 202


def draw() -> Picture:
    picture = Picture("A global batch is split, all-reduced and stepped", 248)
    whole = 3 * COLUMN + 2 * GAP
    picture.named(LEFT, BATCH, whole, HEIGHT, "a global batch of 96 samples")
    picture.named(LEFT, MEAN, whole, HEIGHT, "their mean: the gradient of all 96 samples")
    for top, words in ((PARTS + 9, "split"), (MEAN, "all-reduce"), (STEPS, "step")):
        picture.text(16, top + 20, words, "left strong")
    for column, colour in enumerate(COLOURS):
        left = LEFT + column * (COLUMN + GAP)
        middle = left + COLUMN / 2
        picture.box(left, PARTS, COLUMN, 48, colour)
        picture.text(middle, PARTS + 20, f"rank {column + 1}: gradient", "middle on")
        picture.text(middle, PARTS + 38, "of 32 samples", "middle on")
        picture.named(left, STEPS, COLUMN, HEIGHT, "the same weights", colour)
        for top in (PARTS, MEAN, STEPS):
            picture.arrow(middle, top - 24, middle, top - 2)
    return picture


if __name__ == "__main__":
    PATH.write_text(draw().svg(), encoding="utf-8")

"""Draws a master and its workers, for the README: python -m docs.pictures.master (from the checkout)."""

from __future__ import annotations

from pathlib import Path

from docs.pictures.drawing import Picture

PATH = Path(__file__).parent / "master.svg"
COLOURS = ("first", "second", "third")
LEFT = 20
COLUMN = 164
GAP = 14
HEIGHT = 48
#: The top of each row of boxes.
MASTER, WORKERS, FILES = 16, 124, 202


def draw() -> Picture:
    picture = Picture("Workers send updates to a master, which replies with its weights", 248)
    whole = 3 * COLUMN + 2 * GAP
    picture.box(LEFT, MASTER, whole, HEIGHT, "master")
    picture.text(LEFT + whole / 2, MASTER + 20, "rank 0: master", "middle on strong")
    picture.text(LEFT + whole / 2, MASTER + 38, "holds the weights, and applies the updates", "middle on")
    picture.named(LEFT, FILES, whole, 30, "the training files")
    below_master = MASTER + HEIGHT + 2
    above_workers = WORKERS - 2
    between = (below_master + above_workers) / 2 + 4
    for column, colour in enumerate(COLOURS):
        left = LEFT + column * (COLUMN + GAP)
        middle = left + COLUMN / 2
        picture.box(left, WORKERS, COLUMN, HEIGHT, colour)
        picture.text(middle, WORKERS + 20, f"rank {column + 1}: worker", "middle on strong")
        picture.text(middle, WORKERS + 38, "trains on its batches", "middle on")
        picture.arrow(middle - 9, above_workers, middle - 9, below_master, "up")
        picture.text(middle - 17, between, "update", "right small")
        picture.arrow(middle + 9, below_master, middle + 9, above_workers, "down")
        picture.text(middle + 17, between, "weights", "left small")
        picture.arrow(middle, FILES - 2, middle, WORKERS + HEIGHT + 2)
    return picture


if __name__ == "__main__":
    PATH.write_text(draw().svg(), encoding="utf-8")

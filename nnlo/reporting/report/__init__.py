"""The report of a run: one self-contained HTML page without scripts, image files or network access."""

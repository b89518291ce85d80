"""The style of all plots, the figure that they are drawn on, and what happens if one fails."""

from __future__ import annotations

import re
import textwrap
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

from nnlo.errors import OptionsError, describe_error
from nnlo.logs import LOG
from nnlo.storage.io.atomic import WriteError, atomic_write, remove_if_possible

if TYPE_CHECKING:
    from matplotlib.artist import Artist
    from matplotlib.figure import Figure, SubFigure

_STYLE = {
    "font.size": 9.5,
    "axes.titlesize": 10.5,
    "axes.titleweight": "bold",
    "axes.titlelocation": "left",
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.edgecolor": "0.4",
    "axes.grid": True,
    "grid.color": "0.9",
    "axes.axisbelow": True,
    "xtick.color": "0.3",
    "ytick.color": "0.3",
    "legend.edgecolor": "none",
    "legend.framealpha": 0.85,
    "legend.fontsize": 8.5,
    "lines.linewidth": 1.6,
    "lines.markersize": 4,
    "svg.fonttype": "none",
    "pdf.fonttype": 42,  # TrueType: many publishers refuse matplotlib's default, Type 3
    "ps.fonttype": 42,
    "text.parse_math": False,  # $ in a name begins no formula
}
#: Distinguishable with color blindness and in print (Okabe and Ito).
COLORS = ("#0072B2", "#D55E00", "#009E73", "#CC79A7", "#E69F00", "#56B4E9")

#: The height of the two lines above the panels.
_HEADING_INCHES = 0.58

#: The most characters in a line of a label.
LABEL_CHARACTERS = 44

_ENDINGS = ("png", "pdf", "svg")

_UNPRINTABLE = re.compile(r"[\x00-\x09\x0b-\x1f\x7f-\x9f\ud800-\udfff]")


def has_matplotlib() -> bool:
    """Whether matplotlib is installed."""
    try:
        import matplotlib  # noqa: F401
    except ImportError:
        return False
    return True


def check_plot_path(path: Path) -> None:
    """Raises OptionsError if the file type of `path` is not supported, or if matplotlib is not installed."""
    if path.suffix.removeprefix(".") not in _ENDINGS:
        raise OptionsError(f"--output {path}: a plot's name ends in .{', .'.join(_ENDINGS[:-1])} or .{_ENDINGS[-1]}")
    if not has_matplotlib():
        raise OptionsError("a plot needs matplotlib: pip install matplotlib")


def try_drawing(path: Path, draw: Callable[[Path], object]) -> bool:
    """Draw a plot that a training, search or experiment can do without: if that fails, only a warning is logged.

    `draw` writes the file that it is given, or returns False if there is nothing to show. If no plot is drawn, as
    without matplotlib, this returns False, and deletes an earlier file, which would be mistaken for the new one.
    """
    try:
        if has_matplotlib() and draw(path) is not False:
            return True
    except Exception as error:
        reason = error.reason if isinstance(error, WriteError) else describe_error(error)
        LOG.warning("%s: the plot is left out (%s)", path, reason)
    remove_if_possible(path)
    return False


def wrap_label(text: str, longest: int = LABEL_CHARACTERS) -> str:
    """A user's text for a title or a legend, whole, in lines of at most `longest` characters."""
    lines = textwrap.fill(text, longest, break_on_hyphens=False)
    return f"\N{ZERO WIDTH SPACE}{lines}" if lines.startswith("_") else lines  # which a legend would leave out


def measure_width(artist: Artist, figure: Figure | SubFigure) -> float:
    """The width of a text or a legend on a `open_figure`, in inches."""
    _escape_unprintable(artist)
    return float(artist.get_window_extent().width) / figure.dpi


@contextmanager
def open_figure(path: Path, inches: tuple[float, float]) -> Iterator[Figure]:
    """Yield an empty figure with room for two lines above its panels, and write it atomically to `path` at the end.

    All text on it is drawn as it is, never as a formula. matplotlib's global settings are unchanged afterwards.
    """
    import matplotlib.style
    from matplotlib.backends.backend_agg import FigureCanvasAgg
    from matplotlib.figure import Figure

    with atomic_write(path) as scratch, matplotlib.style.context(["default", _STYLE]), warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Glyph .* missing from")  # one for each character, which shows as a box
        figure = Figure(figsize=inches, dpi=150)
        set_height(figure, inches[1])
        FigureCanvasAgg(figure)
        yield figure
        _escape_unprintable(figure)
        _use_plain_log_ticks(figure)
        figure.savefig(scratch)


@contextmanager
def open_picture(path: Path, inches: tuple[float, float], title: str, details: str) -> Iterator[Figure]:
    """Yield an empty figure, and write it with its heading at the end."""
    with open_figure(path, inches) as figure:
        yield figure
        add_heading(figure, title, details)


def add_heading(figure: Figure, name: str, details: str) -> None:
    """Write two lines at the top left: the name of the run, and its details. They widen a figure that is too narrow."""
    height = figure.get_figheight()
    lines = [
        figure.text(0.012, 1 - 0.22 / height, name, fontsize=12, fontweight="bold", color="0.1", va="center"),
        figure.text(0.012, 1 - 0.45 / height, details, fontsize=8.5, color="0.35", va="center"),
    ]
    widest = max(measure_width(line, figure) for line in lines)
    figure.set_figwidth(max(figure.get_figwidth(), widest / 0.976))


def set_height(figure: Figure, inches: float) -> None:
    """Give a figure its height, and lay its panels out below the room for the heading."""
    below = (0, 0, 1, 1 - _HEADING_INCHES / inches)
    figure.set_figheight(inches)
    figure.set_layout_engine("constrained", w_pad=0.14, h_pad=0.1, hspace=0.03, wspace=0.02, rect=below)


def _escape_unprintable(artist: Artist) -> None:
    """Write control characters, and bytes of file names that are not UTF-8, as Python does: no font has them."""
    from matplotlib.text import Text

    for text in artist.findobj(Text):
        text.set_text(_UNPRINTABLE.sub(lambda match: ascii(match[0])[1:-1], text.get_text()))


def _use_plain_log_ticks(figure: Figure) -> None:
    """Label logarithmic axes with plain numbers, where matplotlib would use formulas."""
    from matplotlib.ticker import LogFormatter, LogFormatterMathtext

    class PlainFormatter(LogFormatter):
        def __call__(self, x: float, pos: int | None = None) -> str:
            return super().__call__(x, pos) and f"{x:g}"

    for axis in (axis for panel in figure.axes for axis in (panel.xaxis, panel.yaxis)):
        if isinstance(axis.get_major_formatter(), LogFormatterMathtext):
            axis.set_major_formatter(PlainFormatter())
        if isinstance(axis.get_minor_formatter(), LogFormatterMathtext):
            axis.set_minor_formatter(PlainFormatter())

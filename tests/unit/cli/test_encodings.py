"""Names that a terminal or a log file cannot encode."""

import io

from nnlo.cli.command import _safe_stream
from nnlo.logs import LOG, configure_logging


def test_a_stream_escapes_the_letters_that_it_lacks(tmp_path):
    with io.TextIOWrapper((tmp_path / "out").open("wb"), "ascii") as terminal:
        print("Éλ", file=_safe_stream(terminal), flush=True)
    assert (tmp_path / "out").read_bytes() == b"\\xc9\\u03bb\n"


def test_a_log_file_takes_a_name_that_is_no_utf8(tmp_path, monkeypatch):
    monkeypatch.setattr(LOG, "handlers", [])
    monkeypatch.setattr(LOG, "propagate", LOG.propagate)
    configure_logging("warning", tmp_path / "log", 0)
    LOG.handlers[1].handle(LOG.makeRecord(LOG.name, 30, "", 0, "caf\udce9", (), None))
    LOG.handlers[1].close()
    assert (tmp_path / "log").read_bytes().endswith(b"caf\\udce9\n")

"""Names that the terminal or the file system cannot encode."""

import io
import os
import subprocess
import sys
from pathlib import Path

import pytest

from nnlo.cli.command import run
from nnlo.logs import LOG, configure_logging
from nnlo.text.encoding import ESCAPE
from tests.support.studies import write_study

ASCII_LOCALE = {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}
COMMANDS = """
import sys
from nnlo.drivers import ExperimentDriver, TrainingDriver

training = "--model net.py --train-data train.h5 --epochs 1 --log-file log".split()
for driver, words in (
    (ExperimentDriver, ["study.yaml", "--virtual", "--processes", "1"]),
    (TrainingDriver, [*training, "--config", "config.yaml"]),
    (TrainingDriver, [*training, "--trial-name", sys.argv[1], "--output", sys.argv[1]]),
):
    try:
        driver.main(words)
    except SystemExit as end:
        assert end.code == 0, words
"""


def test_a_stream_escapes_letters_and_passes_the_bytes_of_file_names():
    stream = io.TextIOWrapper(io.BytesIO(), "ascii", ESCAPE)
    print("Éλ \udcc3\udca9 \ud800", file=stream, flush=True)
    assert stream.buffer.getvalue() == b"\\xc9\\u03bb \xc3\xa9 \\ud800\n"


def test_a_log_file_takes_a_name_that_is_no_utf8(tmp_path, monkeypatch):
    monkeypatch.setattr(LOG, "handlers", [])
    monkeypatch.setattr(LOG, "propagate", LOG.propagate)
    configure_logging("warning", tmp_path / "log", 0)
    LOG.handlers[1].handle(LOG.makeRecord(LOG.name, 30, "", 0, "caf\udce9", (), None))
    LOG.handlers[1].close()
    assert (tmp_path / "log").read_bytes().endswith(b"caf\xe9\n")


def test_a_name_that_a_library_cannot_encode_gives_one_line(capsys):
    with pytest.raises(SystemExit, match="2"):
        run("Driver", lambda: len("caf\udce9".encode()))
    assert capsys.readouterr().err.endswith("in utf-8: set PYTHONUTF8=1, or use a name of ASCII characters\n")


@pytest.mark.slow
def test_commands_write_the_files_of_a_utf8_locale_under_an_ascii_locale(tmp_path, monkeypatch):
    project = tmp_path / "thèse"
    project.mkdir()
    monkeypatch.chdir(project)
    write_study([{"name": "λ", "save_model": True}], name="Étude", folder="résultats", keep_batches=True)
    Path("config.yaml").write_text("trial_name: été\noutput: août", encoding="utf-8")
    line = [sys.executable, "-c", COMMANDS, "noël"]
    ended = subprocess.run(line, env=os.environ | ASCII_LOCALE, capture_output=True, timeout=100, check=False)
    assert ended.returncode == 0 and b"Traceback" not in ended.stderr, ended.stderr.decode(errors="replace")
    assert b"\\u03bb: val_loss" in ended.stdout
    (folder,) = Path("résultats").glob("*_Étude")
    assert {path.name for path in folder.glob("*/λ.*")} == {"λ.json", "λ.safetensors", "λ.pt"}
    assert Path("août/net_été_weights.safetensors").exists() and Path("noël/net_noël_weights.pt").exists()

"""What a run shows: a master and staleness only if it has them, and its warnings."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from torch import nn

import nnlo
from nnlo.comm.virtual import VirtualWorld
from nnlo.logs import LOG, MAX_WARNINGS, warn_once
from nnlo.reporting.files import OutputFiles
from tests.support.jobs import labelled


def fit(**options: Any) -> dict[str, Any]:
    return nnlo.fit(nn.Linear(8, 4), labelled(48), **{"batch": 8, "epochs": 2} | options)


class Calling(nnlo.Callback):
    def __init__(self, function: Any) -> None:
        self.function = function

    def on_epoch_end(self, epoch: int, logs: Any) -> None:
        self.function()


@pytest.mark.parametrize(
    ("ranks", "options", "words"),
    [
        (1, {"split_batches": True}, []),
        (3, {"split_batches": True}, ["master"]),  # on the virtual clock, rank 0 is no worker
        (3, {"mode": "dsgd"}, []),
        (3, {"mode": "sign", "exchange": "collective"}, []),
        (3, {"mode": "sign", "exchange": "server", "timeline": False}, ["master"]),
        (3, {"mode": "downpour"}, ["master", "stale"]),
    ],
)
def test_a_run_names_only_what_it_has(
    ranks: int, options: dict[str, Any], words: list[str], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    shown = {"report": True, "timeline": True, "log_level": "debug", "log_file": tmp_path / "log"}
    history = fit(comm=VirtualWorld(ranks) if ranks > 1 else None, output=tmp_path, trial_name="t", **shown | options)
    paths = [tmp_path / "log", tmp_path / "Linear_t_report.html", *tmp_path.glob("*timeline.json")]
    for text in (capsys.readouterr().err, *(path.read_text() for path in paths)):
        assert [word for word in ("master", "stale") if word in text.lower()] == words
    assert history["epochs"][0]["staleness"].keys() == {"mean", "max", "histogram"}


@pytest.mark.parametrize("level", ["warning", "error"])
def test_a_warning_is_kept_once_and_without_secrets(level: str, tmp_path: Path) -> None:
    callback = Calling(lambda: LOG.warning("<b> at https://me:%s@host: drop --seed 3", "hunter2hunter2"))
    history = fit(
        callbacks=[callback], output=tmp_path, trial_name="t", report=True, log_level=level, log_file=tmp_path / "log"
    )
    (text,) = history["warnings"]
    assert text.startswith("<b> at https://") and text.endswith("drop seed=3") and "hunter2" not in text
    assert json.loads((tmp_path / "Linear_t_history.json").read_text())["warnings"] == [text]
    assert (tmp_path / "Linear_t_report.html").read_text().count("&lt;b&gt; at") == 1
    assert (text in (tmp_path / "log").read_text()) == (level == "warning")
    assert "warnings" not in fit()


def test_a_warning_about_the_options_is_kept(caplog: pytest.LogCaptureFixture) -> None:
    (text,) = fit(mode="vote", weight_decay=0.1)["warnings"]
    assert "shrinks the weights" in text and text in caplog.messages


def test_each_run_keeps_what_the_process_logs_once(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    text = str(tmp_path)
    histories = [fit(callbacks=[Calling(lambda: warn_once(text))]) for _ in range(2)]
    assert [history["warnings"] for history in histories] == [[text], [text]]
    assert caplog.messages.count(text) == 1


def test_trials_keep_their_own_warnings() -> None:
    kept = []

    def objective(trial: nnlo.Trial) -> float:
        kept.append(fit(callbacks=[Calling(lambda: LOG.warning("trial %d", len(kept)))])["warnings"])
        return 0.0

    nnlo.search(objective, {"x": (0.0, 1.0)}, trials=2, verbose=False)
    assert kept == [["trial 0"], ["trial 1"]]


def test_a_failed_run_keeps_its_first_warnings(tmp_path: Path) -> None:
    def fail() -> None:
        for number in range(MAX_WARNINGS + 1):
            LOG.warning("%d", number)
        raise RuntimeError("broken")

    with pytest.raises(Exception, match="broken"):
        fit(callbacks=[Calling(fail)], output=tmp_path, trial_name="t")
    history = json.loads((tmp_path / "Linear_t_history.json").read_text())
    assert history["warnings"] == [str(number) for number in range(MAX_WARNINGS)]


def test_a_warning_after_the_history_is_written_is_added(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(OutputFiles, "write_curves", lambda *_: LOG.warning("no plot"))
    fit(output=tmp_path, trial_name="t", report=True)
    assert json.loads((tmp_path / "Linear_t_history.json").read_text())["warnings"] == ["no plot"]
    assert "<li>no plot</li>" in (tmp_path / "Linear_t_report.html").read_text()

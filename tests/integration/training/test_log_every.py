"""--log-every: the curves within an epoch, in every pattern, after resuming, and in all that shows them."""

from __future__ import annotations

import json

import pytest
import torch

from nnlo.comm.virtual import VirtualWorld
from nnlo.drivers.PlotHistory import PlotHistoryArguments, write_plot_and_report
from nnlo.errors import Preempted
from nnlo.reporting.plots.curves import draw_curves
from nnlo.reporting.report.charts import learning_charts
from nnlo.storage.io.files import write_history
from tests.support import loops
from tests.support.jobs import on_one_host
from tests.support.step_logs import (
    EVERY,
    SAMPLES,
    Updates,
    assert_means_of_updates,
    assert_numbers_of_loop,
    fit,
    run_loop,
    step,
)


def without_times(history):
    return [{name: value for name, value in entry.items() if name != "seconds"} for entry in history["steps"]]


def test_one_process_has_the_values_of_a_plain_loop():
    model = loops.network()
    optimizer = loops.plain_sgd(model)
    rows = []
    for number, batch in enumerate([*loops.batches(4, SAMPLES)] * 2):
        rate = optimizer.param_groups[0]["lr"] = 0.1 * (1 - number / 36)
        optimizer.zero_grad()
        result = step(model, batch)
        result["loss"].backward()
        optimizer.step()
        rows.append([result["loss"].item(), result["number"].item(), rate])
    windows = torch.tensor(rows).view(-1, EVERY, 3)
    steps = fit(None, log_every=EVERY)[0]["steps"]
    assert [entry["loss"] for entry in steps] == pytest.approx(windows[:, :, 0].mean(1).tolist(), rel=1e-5)
    assert [entry["number"] for entry in steps] == pytest.approx(windows[:, :, 1].mean(1).tolist())
    assert [entry["lr"] for entry in steps] == pytest.approx(windows[:, -1, 2].tolist())


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("world", "options"),
    [
        (VirtualWorld, {}),
        (on_one_host, {}),
        (on_one_host, {"synchronous": True}),
        (VirtualWorld, {"n_servers": 2}),
        (VirtualWorld, {"mode": "easgd", "sync_every": 1}),
        (VirtualWorld, {"mode": "allreduce"}),
        (VirtualWorld, {"mode": "dsgd"}),
    ],
)
def test_every_pattern_has_the_means_of_its_updates_and_the_same_result(world, options):
    updates = Updates()
    history, weights = fit(world(4), log_every=EVERY, callbacks=[updates], **options)
    plain, plain_weights = fit(world(4), **options)
    assert_means_of_updates(history, updates.seen)
    assert torch.equal(weights, plain_weights)
    assert history["seconds"] == plain["seconds"] and "steps" not in plain


@pytest.mark.sampled(1)
@pytest.mark.parametrize("options", [{"synchronous": True}, {"mode": "allreduce"}, {"mode": "dsgd"}])
def test_a_resumed_run_has_the_entries_of_an_undisturbed_one(options, tmp_path):
    options |= {"log_every": EVERY, "val_data": loops.batches(4), "epochs": 3}
    expected = without_times(fit(VirtualWorld(3), **options)[0])
    options |= {"checkpoint": tmp_path / "all", "keep": 9, "output": tmp_path, "jsonl": True, "trial_name": "t"}
    with pytest.raises(Preempted):
        fit(VirtualWorld(3), callbacks=[Updates(stop_after=13)], **options)
    # The first checkpoint was completed after its validation, while training went on.
    for source in ("auto", min(path for path in (tmp_path / "all").iterdir() if path.is_dir())):
        history, _ = fit(VirtualWorld(3), restore=source, **options)
        assert history["restored"] and without_times(history) == expected
        lines = map(json.loads, next(tmp_path.glob("*.jsonl")).read_text().splitlines())
        assert [line for line in lines if line.pop("event") == "steps"] == history["steps"]


def test_the_option_may_change_when_a_run_resumes(tmp_path):
    fit(None, epochs=1, checkpoint=tmp_path)
    later = fit(None, checkpoint=tmp_path, restore="auto", log_every=10)[0]["steps"]
    assert [entry["updates"] for entry in later] == [20, 30]
    assert fit(None, epochs=3, checkpoint=tmp_path, restore="auto")[0]["steps"] == later


@pytest.mark.parametrize("mode", ["allreduce", "downpour"])
def test_a_loop_has_its_own_rate_and_numbers_also_when_it_resumes(mode, tmp_path):
    history = run_loop(None, mode, log_every=EVERY, verbose=True)
    assert_numbers_of_loop(history, is_synchronous=True)
    options = {"log_every": EVERY, "checkpoint": tmp_path, "restore": "auto"}
    assert run_loop(None, mode, [Updates(stop_after=1)], **options) is None
    resumed = run_loop(None, mode, **options)
    assert resumed["restored"][0]["samples"] % (4 * EVERY)
    assert without_times(resumed) == [pytest.approx(entry) for entry in without_times(history)]


def test_tensorboard_the_plot_and_the_report_show_the_steps(tmp_path):
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    options = {"val_data": loops.batches(4), "validate_every": 9, "model_accuracy": True}
    history, _ = fit(None, log_every=EVERY, epochs=1, tensorboard=tmp_path / "runs", **options)
    events = EventAccumulator(str(next((tmp_path / "runs").iterdir()))).Reload()
    for name in ("loss", "number", "lr"):
        written = [(event.step, event.value) for event in events.Scalars(f"{name}/steps")]
        assert written == [(entry["samples"], pytest.approx(entry[name])) for entry in history["steps"]]
    assert [event.step for event in events.Scalars("loss/training_set")] == [36, 72]
    draw_curves(history, tmp_path / "curves.svg")
    picture = (tmp_path / "curves.svg").read_text()
    assert f"training, by step  {history['steps'][-1]['loss']:#.4g}" in picture and "Learning rate" in picture
    charts = learning_charts(history)
    assert ("thin", "training, by step") in charts[0].legend and charts[-1].title == "Learning rate"

    write_history(tmp_path / "ended.json", history | {"epochs": [], "validations": [], "outcome": "preempted"})
    files = {"files": [str(tmp_path / "ended.json")], "output": tmp_path / "ended.svg", "report": tmp_path / "r.html"}
    for path in write_plot_and_report(PlotHistoryArguments(**files)):
        assert f"{history['steps'][-1]['number']:.4g}" in path.read_text()

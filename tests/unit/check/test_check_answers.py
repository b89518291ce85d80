"""The words of `nnlo check`, and the answer that it gives for the records of its runs."""

import math
import subprocess
import sys
from dataclasses import replace

import pytest
import torch
from torch.nn.utils.rnn import pack_sequence, pad_sequence

from nnlo.check.arrays import Match, compare_all, sketch, summarise
from nnlo.check.command import parse
from nnlo.check.randomness import find_doubt
from nnlo.check.record import (
    Draw,
    DrawKind,
    GatherCall,
    LayerCall,
    LossCall,
    ObservedStep,
    Place,
    Randomness,
    Record,
    Rereading,
    Source,
    State,
)
from nnlo.check.verdict import CANNOT_TELL, DIFFERS, SAME, judge
from nnlo.errors import OptionsError
from nnlo.main import main

X = torch.arange(24.0, dtype=torch.float64).view(6, 4).cos()
PARTS = (slice(0, 4), slice(4, 6))
MODEL_INPUT = Place("Net", is_input=True, is_model=True)
MODEL_OUTPUT = MODEL_INPUT._replace(is_input=False)
NORM = Place("'norm' (BatchNorm1d)", is_input=False, is_batch_norm=True)


@pytest.mark.parametrize(
    ("words", "steps", "script"),
    [
        ([__file__, "--steps", "9", "-h"], 3, [__file__, "--steps", "9", "-h"]),
        (["--steps", "5", __file__], 5, [__file__]),
        (["--steps=5", "--", "python3", __file__, "a"], 5, [__file__, "a"]),
        (["-m", "project.train", "-m"], 3, ["-m", "project.train", "-m"]),
    ],
)
def test_options_end_at_the_script(words, steps, script):
    options, found = parse(words)
    assert (options.steps, found) == (steps, script)


def test_a_command_is_found():
    assert parse(["TrainingDriver"])[1][0].endswith("/bin/TrainingDriver")


@pytest.mark.parametrize(
    ("words", "message"),
    [([], "give the script"), (["lost.py"], "lost.py: no such file"), (["--steps", "0", __file__], "--steps")],
)
def test_wrong_words_are_refused(words, message):
    with pytest.raises(OptionsError, match=message):
        parse(words)


def test_one_process_is_wrong_use(capsys):
    with pytest.raises(SystemExit, match="2"):
        main(["check", __file__])
    assert "mpirun -np 3 nnlo check" in capsys.readouterr().err


@pytest.mark.sweep
@pytest.mark.slow
def test_a_training_imports_nothing_of_the_check():
    program = (
        "import sys, nnlo.api, nnlo.search_api, nnlo.main, nnlo.drivers.TrainingDriver\n"
        "sys.exit('nnlo.check' in sys.modules)"
    )
    assert subprocess.run([sys.executable, "-c", program]).returncode == 0


def test_a_sketch_keeps_a_relative_distance_roughly():
    first, change = torch.randn(2, 10_000, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
    before, after = (torch.from_numpy(sketch([vector])) for vector in (first, first + 1e-7 * change))
    assert 0.5e-7 < (after - before).norm() / before.norm() < 2e-7


def record(gradient=1.0, weights=1.0, batch=X, arrays=(), events=(), randomness=None, **fields):
    calls = [LayerCall(place, summarise(array)) for place, array in dict(arrays).items()]
    step = ObservedStep(sketch([X * weights]), sketch([X * gradient]), [*calls, *events], randomness or Randomness())
    return Record([step], [summarise(batch, is_batch=True)], **fields)


def answer(alone, rank, again=None, **reread):
    return judge(alone, [rank(rows) for rows in PARTS], lambda _: again or alone, lambda: Rereading(**reread))


def drawn(kind, count=1, source=Source.WORKER):
    return Randomness({"line 3": count * [Draw(0, (), kind, source)]})


def used(arrays):
    return [replace(summary, is_used=True) for summary in summarise(arrays)]


def test_rounding_is_the_same():
    code, text = answer(record(), lambda rows: record(1 + 1e-12, batch=X[rows]))
    assert (code, [line.partition(":")[0] for line in text.splitlines()]) == (SAME, ["the same", "not covered"])


def test_padding_that_leaves_the_gradient_alone_is_the_same():
    assert answer(record(), lambda rows: record(batch=X[rows, :3])).code == SAME


@pytest.mark.parametrize(
    ("rank", "place"),
    [
        (lambda rows: record(2, batch=X[rows].flip(0) + X[rows]), "in the batch,"),
        (lambda rows: record(2, batch=X[rows, :3], arrays={MODEL_INPUT: X[rows, :3]}), "padded"),
        (lambda rows: record(2, batch=X[rows], arrays={MODEL_INPUT: 2 * X[rows]}), "before the model Net"),
        (lambda rows: record(2, batch=X[rows], arrays={MODEL_INPUT: X[rows], NORM: 2 * X[rows]}), "sync_batchnorm"),
        (lambda rows: record(2, batch=X[rows], arrays={MODEL_INPUT: X[rows], NORM: X}), "in the loss"),
        (lambda rows: record(math.nan, batch=X[rows]), "in the loss"),
        (lambda rows: record(1 + rows.start, batch=X[rows]), "in the loss"),
        (lambda rows: record(weights=2, batch=X[rows]), "in the weights"),
        (lambda rows: replace(record(), steps=record().steps * 2), "other numbers of steps"),
    ],
)
def test_a_difference_is_placed(rank, place):
    code, text = answer(record(arrays={MODEL_INPUT: X, NORM: X}), rank)
    assert code == DIFFERS
    assert place in text


def test_a_step_that_changes_its_own_gradients_is_told_to_average_them():
    def rank(rows):
        seen = record(2, batch=X[rows])
        seen.steps[0].has_changed_gradients = rows.start > 0
        return seen

    code, text = answer(record(), rank)
    assert code == DIFFERS
    assert "cure: call nnlo.average_gradients(optimizer)" in text


def test_a_model_that_is_called_again_is_not_blamed_for_an_earlier_layer():
    def with_second_call(first, factor, rows):
        first.steps[0].events.append(LayerCall(MODEL_INPUT, summarise(factor * X[rows])))
        return first

    def rank(rows):
        return with_second_call(record(2, batch=X[rows], arrays={MODEL_INPUT: X[rows], NORM: 2 * X[rows]}), 2, rows)

    alone = with_second_call(record(arrays={MODEL_INPUT: X, NORM: X}), 1, slice(None))
    assert "sync_batchnorm" in answer(alone, rank).text


def test_arrays_with_time_first_are_joined_along_their_samples():
    alone = record(arrays={NORM: X.T})
    assert "in the loss" in answer(alone, lambda rows: record(2, batch=X[rows], arrays={NORM: X[rows].T})).text


@pytest.mark.parametrize(
    ("alone", "rank", "again", "reason"),
    [
        (record(0), record(0), None, "zero"),
        (record(math.inf), record(math.inf), None, "not finite"),
        (record(), record(1 + 1e-7), None, "float32"),
        (record(), record(2, randomness=Randomness(states={1})), None, "a generator of NumPy or Python"),
        (record(), record(2, randomness=drawn(DrawKind.UNALIGNED)), None, "in line 3 depend on the parts"),
        (record(randomness=drawn(DrawKind.ALIKE, 6)), record(2, randomness=drawn(DrawKind.OWN, 3)), None, "line 3"),
        (record(), record(2), record(3), "two runs in one process differ too"),
        (record(), record(2), Record(failure="fails"), "again, the script fails"),
    ],
)
def test_it_says_why_it_cannot_tell(alone, rank, again, reason):
    code, text = answer(alone, lambda _: rank, again)
    assert code == CANNOT_TELL
    assert reason in text


@pytest.mark.parametrize(("disturbed", "code"), [(1.5, CANNOT_TELL), (1.001, DIFFERS)])
def test_a_difference_that_a_disturbance_makes_too_is_rounding(disturbed, code):
    ranks = [record(2, batch=X[rows]) for rows in PARTS]
    found, text = judge(record(), ranks, lambda disturbance: record(disturbed if disturbance == 2 else 1), Rereading)
    assert found == code
    assert text.startswith("cannot tell: rounding") == (code == CANNOT_TELL)


def test_rounding_does_not_excuse_a_layer_whose_values_differ():
    ranks = [record(2, batch=X[rows], arrays={NORM: 2 * X[rows]}) for rows in PARTS]
    code, text = judge(
        record(arrays={NORM: X}), ranks, lambda number: record(1 + bool(number), arrays={NORM: X}), Rereading
    )
    assert (code, "sync_batchnorm=True" in text) == (DIFFERS, True)


def two_steps(first, second):
    return replace(first, steps=first.steps + second.steps)


@pytest.mark.parametrize(("aligned_gradient", "names_draw"), [(1, True), (2, False)])
def test_a_draw_is_the_cause_only_if_an_aligned_step_agrees(aligned_gradient, names_draw):
    def rank(rows):
        own = record(2, batch=X[rows], randomness=drawn(DrawKind.OWN if rows.start else DrawKind.ALIKE))
        return two_steps(own, record(aligned_gradient, randomness=drawn(DrawKind.ALIKE)))

    alone = record(randomness=drawn(DrawKind.ALIKE))
    code, text = answer(two_steps(alone, alone), rank)
    assert code == DIFFERS
    assert ("in line 3" in text, "same_random" in text) == (names_draw, names_draw)


def test_a_draw_within_same_random_is_not_sent_there():
    alone = record(randomness=drawn(DrawKind.ALIKE, source=Source.SCRIPT))
    text = answer(
        alone, lambda rows: record(2, batch=X[rows], randomness=drawn(DrawKind.OWN, source=Source.SCRIPT))
    ).text
    assert "in line 3" in text and "same_random" not in text


def test_the_same_says_what_was_taken_out():
    alone = record(randomness=drawn(DrawKind.ALIKE), taken_out={"dropout"})
    code, text = answer(alone, lambda rows: record(batch=X[rows], randomness=drawn(DrawKind.ROWS)))
    assert code == SAME
    assert "taken out: dropout; each sample's noise in line 3; real runs differ" in text


@pytest.mark.parametrize(("width", "names_cure"), [(3, True), (4, False)])
def test_noise_on_parts_of_different_lengths_gets_a_cure(width, names_cure):
    code, text = answer(record(), lambda rows: record(2, batch=X[rows, :width], randomness=drawn(DrawKind.UNALIGNED)))
    assert (code, "collate_whole=True" in text) == (CANNOT_TELL, names_cure)


@pytest.mark.parametrize(
    ("state", "sample", "shift", "text"),
    [
        (State(["dataset.rng"], True), 2.0, 1, "the generator dataset.rng gives"),
        (State([], True), 2.0, 1, "a generator that the script has made gives"),
        (State(["dataset.taken"], False), 2.0, 1, "changes dataset.taken\ncure: choose the sample by its index"),
        (State(["dataset.rng"], True), 1.0, 1, "in the batch"),
        (State(["dataset.rng"], True), 2.0, 0, "in the loss"),
    ],
)
def test_a_state_is_blamed_if_the_samples_and_the_batch_differ(state, sample, shift, text):
    alone = record(reading={"batch": Randomness(samples={4: 1.0})})
    reading = {"batch": Randomness(samples={4: sample})}
    assert text in answer(alone, lambda rows: record(2, batch=X[rows] + shift, reading=reading), dataset=state).text


def judge_events(make_events, **fields):
    """The answer for gradients that differ. `make_events` gets a run's rows, and their number."""
    alone = record(events=make_events(slice(0, 6), 6), **fields)
    code, text = answer(alone, lambda rows: record(2, batch=X[rows], events=make_events(rows, len(X[rows]))))
    assert code == DIFFERS
    return text


def gather(given, gathered=X, has_derivative=False):
    return GatherCall("line 7", summarise(given), used(gathered), has_derivative)


def gather_views(rows, count):
    parts = [slice(None)] if count == len(X) else PARTS
    return gather(torch.cat([X[rows], -X[rows]]), torch.cat([view[part] for part in parts for view in (X, -X)]))


def output(*arrays):
    return LayerCall(MODEL_OUTPUT, used(arrays))


@pytest.mark.parametrize(
    ("make_events", "place", "cure"),
    [
        (lambda rows, n: [LossCall(1 if n == 6 else 2, n)], "number of ranks", "drop that factor"),
        (lambda rows, n: [LossCall(n, n)], "a sum", "reduction='sum'"),
        (lambda rows, n: [LossCall(n**2, n)], "no mean", "nnlo.gather((model(x), y))"),
        (lambda rows, n: [LossCall(n**2, n), output(X[rows] / n)], "no mean", "nnlo.gather((model(x), y))"),
        (lambda rows, n: [LossCall(n**2, n, is_of_fit=True)], "no mean", "gather_loss=True"),
        (lambda rows, n: [gather(X[rows]), LossCall(1, n, is_summed=True)], "added up", "drop reduction"),
        (lambda rows, n: [gather_views(rows, n), LossCall(1 + (n == 6), n)], "another order", "views"),
        (lambda rows, n: [output(X[rows], X[rows].max()), gather(X[rows]), LossCall(n, n)], "scalar", "that scalar"),
        (lambda rows, n: [gather(X[rows], has_derivative=n < 6), LossCall(n, n)], "derivative", "derivative"),
        (lambda rows, n: [gather(X[rows] / n), LossCall(n, n)], "before the gather in line 7", "move that line"),
        (lambda rows, n: [gather(X, X.repeat(1 + (n < 6), 1)), LossCall(n, n)], "copies", "leave that tensor out"),
        (
            lambda rows, n: [LayerCall(MODEL_INPUT, []), gather(X[rows]), output(X[rows]), LossCall(n**2, n)],
            "no mean",
            "nnlo.gather((model(x), y))",
        ),
    ],
)
def test_a_cause_that_was_seen_gets_its_cure(make_events, place, cure):
    _, found_place, found_cure, _ = judge_events(make_events).splitlines()
    assert place in found_place
    assert found_cure.startswith("cure: ") and cure in found_cure


@pytest.mark.parametrize(
    ("make_events", "options", "place"),
    [
        (lambda rows, n: [output(X[rows], X[rows].mean()), gather(X[rows]), LossCall(n, n)], set(), "after the rows"),
        (lambda rows, n: [LossCall(X[rows].mean().item(), n)], set(), "in the backward pass"),
        (lambda rows, n: [LayerCall(NORM, summarise(X[rows] / n))], {"sync_batchnorm"}, "in the layer 'norm'"),
        (lambda rows, n: [LayerCall(MODEL_INPUT, []), gather(X[rows]), output(X[rows] / n)], set(), "in the model"),
    ],
)
def test_without_a_cause_it_says_what_was_ruled_out(make_events, options, place):
    _, found_place, ruled_out, _ = judge_events(make_events, options=options).splitlines()
    assert place in found_place
    assert ruled_out.startswith("ruled out: ")


def collate_graphs(rows):
    """Two nodes and one edge for each sample: the nodes' graphs, the edges, the graphs' borders, and boxes."""
    graphs = torch.arange(len(X[rows]))
    boxes = torch.cat([graphs[:, None], X[rows]], 1)
    return [
        graphs.repeat_interleave(2),
        torch.stack([2 * graphs, 2 * graphs + 1]),
        2 * torch.arange(len(graphs) + 1),
        boxes,
    ]


def test_indices_that_a_batch_numbers_anew_are_no_difference():
    def run(rows, gradient):
        batch = collate_graphs(rows)
        return record(gradient, batch=batch, arrays={MODEL_INPUT: batch[:3]}, events=[LossCall(gradient, 1)])

    text = answer(run(slice(0, 6), 1), lambda rows: run(rows, 2)).text
    assert "it begins in the loss" in text and "collate_whole" not in text


@pytest.mark.parametrize(
    ("samples", "pieces", "text"),
    [
        ((1.0, 1.0), {Match.VALUES}, "cure: give collate_whole=True"),
        ((1.0, 1.0), {Match.PARTS}, "cure: seed all ranks alike"),
        ((1.0, 2.0), set(), "cure: make or split the data under one seed"),
        ((2.0, 2.0), set(), "ruled out: "),
    ],
)
def test_other_samples_are_told_from_other_collating(samples, pieces, text):
    def rank(rows):
        reading = {"batch": Randomness(samples={0: samples[bool(rows.start)]})}
        return record(2, batch=X[rows] + rows.start, reading=reading)

    assert text in answer(record(reading={"batch": Randomness(samples={0: 1.0})}), rank, pieces=pieces).text


SEQUENCES = [X[:length] + length for length in (2, 1, 3, 2, 5, 4)]
LAYER = Place("'mix' (Mix)", is_input=False)


@pytest.mark.parametrize(("factor", "match"), [(1, Match.PARTS), (2, Match.VALUES)])
def test_a_packed_sequence_has_a_row_for_each_sample(factor, match):
    def pack(sequences):
        return summarise(pack_sequence(sequences, enforce_sorted=False))

    parts = [pack([factor * sequence for sequence in SEQUENCES[rows]]) for rows in PARTS]
    assert compare_all(pack(SEQUENCES), parts) == [match]


@pytest.mark.parametrize(
    ("layer", "cure"),
    [
        (lambda x: x - x.mean(1, keepdim=True), "cure: mask the padding"),
        (lambda x: x - x[:, :1].mean(0), "cure: compute that from nnlo.gather() of the rows\n"),
    ],
)
@pytest.mark.parametrize("side", ["left", "right"])
def test_a_layer_on_padded_parts_is_named(layer, cure, side):
    def run(rows, gradient=2):
        x = pad_sequence([sequence.flip(0) for sequence in SEQUENCES[rows]], batch_first=True)
        if side == "left":
            return record(gradient, batch=x.flip(1), arrays={LAYER: layer(x).flip(1)})
        return record(gradient, batch=x, arrays={LAYER: layer(x)})

    alone = run(slice(None), 1)
    alone.steps[0].batches = 1
    text = answer(alone, run).text
    assert "it begins in the layer 'mix' (Mix)" in text
    assert cure in text


@pytest.mark.parametrize(
    ("layer", "constants", "text"),
    [
        (lambda rows: X[rows] + rows.start, (5, 9), "its own model.shift\ncure: seed all ranks alike"),
        (lambda rows: X[rows] - X[rows].mean(0) + X.mean(0), (5, 9), "cure: compute that from nnlo.gather()"),
        (lambda rows: X[rows], (5, 9), "or in model.shift, which each rank has drawn for itself\ncure: seed"),
        (lambda rows: X[rows] + rows.start, (5, 6), "which agrees on rank 0\nruled out: "),
        (lambda rows: X[rows] + rows.start, (7, 9), "which agrees on rank 0\nruled out: "),
    ],
    ids=["used", "idle", "in the loss", "the rank", "a time"],
)
def test_a_constant_is_blamed_if_rank_zero_agrees(layer, constants, text):
    def rank(rows):
        own = {"model.shift": constants[bool(rows.start)]}
        return record(2, batch=X[rows], arrays={LAYER: layer(rows)}, constants=own)

    assert text in answer(record(arrays={LAYER: X}, constants={"model.shift": 5}), rank).text


def test_a_constant_does_not_hide_a_loss_that_is_a_sum():
    def rank(rows):
        return record(2, batch=X[rows], events=[LossCall(len(X[rows]), 1)], constants={"noise": 5 + rows.start})

    assert "reduction='sum'" in answer(record(events=[LossCall(6, 1)], constants={"noise": 5}), rank).text


def test_samples_that_differ_between_two_runs_are_not_blamed_on_a_cursor():
    def run(gradient):
        return record(gradient, batch=gradient * X, reading={"batch": Randomness(samples={0: gradient})})

    text = answer(run(1), lambda _: run(2), run(3), dataset=State([], is_generator=False)).text
    assert "give every generator a fixed seed" in text
    assert "cursor" not in text


@pytest.mark.parametrize(("is_cut_otherwise", "says"), [(False, True), (True, False)])
def test_the_same_names_a_collation_that_equal_micro_batches_hide(is_cut_otherwise, says):
    alone = record(options={"micro_batch"}, reading={"batch": Randomness()})
    rank = record(has_other_micro_batches=is_cut_otherwise)
    code, text = answer(alone, lambda _: rank, pieces={Match.VALUES})
    assert (code, "collate_whole=True" in text) == (SAME, says)


def test_a_draw_that_has_left_the_ranks_at_different_batches_is_the_cause():
    def rank(rows):
        own = record(2, randomness=drawn(DrawKind.OWN if rows.start else DrawKind.ALIKE))
        own.steps[0].batches = rows.start
        return two_steps(own, record(2, randomness=drawn(DrawKind.ALIKE)))

    alone = record(randomness=drawn(DrawKind.ALIKE))
    assert "same_random" in answer(two_steps(alone, alone), rank).text


def test_a_line_without_a_recorded_draw_raises_no_doubt():
    assert find_doubt([[Randomness({"attention.py, line 3": []})] * 3]) is None

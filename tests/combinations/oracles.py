"""Runs a case, on the virtual clock or on real ranks, and checks all that can be known of its result."""

from __future__ import annotations

import os
import time
from collections import Counter
from contextlib import contextmanager
from unittest import mock

import torch
from torch.nn import functional

from nnlo.algos import MODES
from nnlo.comm.costs import Host
from nnlo.comm.virtual import VirtualWorld
from nnlo.comm.virtual.local import LocalWorld
from nnlo.errors import DataError, OptionsError, TrainingError
from nnlo.model.backward.flat_grad import DIRECT_LINEAR_GRAD
from nnlo.model.batch_step import widen_16_bits
from nnlo.model.precision import get_amp
from tests.combinations.cases import NEUTRAL, modes_with_option
from tests.combinations.plain import count_workers, has_plain_loop, list_steps, train_plainly
from tests.combinations.problems import ROWS, TRAINED, Problem

_WRITING = dict.fromkeys(("checkpoint", "keep_best", "record", "output", "timeline", "csv", "jsonl", "save_best"))
_STOPPING = {"early_stopping", "target_metric"}


def check(case, folder, comm=None):
    """Returns the names of the oracles that a case has passed, or its refusal. Raises AssertionError.

    Args:
        case: The case.
        folder: An empty folder, the same on all ranks.
        comm: The case's real ranks, all of which call this; None for the virtual clock. Rank 0 gives the verdict.
    """
    problem = Problem(case, folder)
    case = problem.case
    is_first = comm is None or comm.rank == 0
    if is_first:
        problem.write_files()
    _gather(comm, None)
    try:
        if comm is not None and case.get("callback") in ("freeze", "anneal"):  # its refusal would abort the job
            world = make_world(case | {"ranks": case["ranks"] + case.get("master_trains", 0)})
            problem.fit(world, **_WRITING, snapshots_per_epoch=None, cache_data=None, master_trains=None)
        model, history = problem.fit(comm or make_world(case))
    except (OptionsError, DataError) as refusal:
        assert not TRAINED, f"refused after training had begun: {refusal}"
        assert "\n" not in str(refusal), f"a refusal of several lines: {refusal}"
        return ["refused", f"refusal: {refusal}"]
    except TrainingError as error:
        if not str(error).startswith("a callback has"):  # what a callback will do cannot be known before
            raise
        return ["refused", f"refusal: {error}"]
    trained = [batch for batches in _gather(comm, list(TRAINED)) for batch in batches]
    states = _gather(comm, model.state_dict())
    resumed = _resume(problem, comm)
    if not is_first:
        return []

    passed = ["trained"]
    for state in states:
        assert_close("the ranks' models", state, model.state_dict(), 0)
    if _takes_each_sample_once(case):
        counts = Counter(row for batch in trained for row in batch)
        assert counts == dict.fromkeys(range(ROWS), case["epochs"]), f"each sample once: {sorted(counts.items())}"
        passed.append("each sample once")
    if history["validations"] and _has_known_validation(case):
        _check_validation(problem, model, history)
        passed.append("val_loss")
    if has_plain_loop(case) and (steps := list_steps(case, trained)):
        plain = train_plainly(problem, steps)
        assert_close("the plain loop", dict(model.named_parameters()), dict(plain.named_parameters()), _tolerance(case))
        passed.append("plain loop")
    if _equals_one_process(case):
        changes = _WRITING | dict.fromkeys(("snapshots_per_epoch", "master_trains", "min_workers"))
        alone = problem.fit(VirtualWorld(2), **changes)[0]
        assert_close("one process", model.state_dict(), alone.state_dict(), _tolerance(case))
        passed.append("one process")
    restarts = {"n_masters", "compress_down"} <= case.keys()  # what aggregators have sent is in no checkpoint
    if resumed and is_reproducible(case) and not restarts:
        assert_close("the resumed run", resumed.state_dict(), model.state_dict(), 1e-7)
        passed.append("resumed")
    if reference := _run_general_path(problem, is_real=comm is not None):
        assert_close("the general path", model.state_dict(), reference.state_dict(), _tolerance(case))
        passed.append("general path")
    return passed


def make_world(case):
    if case["ranks"] == 1:
        return LocalWorld(2)
    if "hogwild" in case:
        return VirtualWorld(case["ranks"], hosts=[Host(tuple(range(case["ranks"])))], direct=True)
    return VirtualWorld(case["ranks"])


def wait_for_all(comm):
    """A barrier that leaves the core to those who still work."""
    request = comm.Ibarrier()
    while not request.Test():
        time.sleep(0.002)


def _gather(comm, value):
    if comm is None:
        return [value]
    wait_for_all(comm)
    return comm.allgather(value)


def assert_close(what, state, expected, tolerance):
    assert state.keys() == expected.keys()
    for name, tensor in state.items():
        gap = float((tensor.detach().cpu() - expected[name].detach().cpu()).abs().max())
        assert gap <= tolerance, f"{what}: {name} differs by {gap:.2g}"


def _tolerance(case):
    """Sums in another order round differently. Dividing by the size of a tiny gradient magnifies that."""
    adaptive = {"adam", "adamw", "nadam", "rmsprop", "adagrad", "lbfgs"}
    is_adaptive = case.get("optimizer") in adaptive or case.get("worker_optimizer") in adaptive
    if "amp" in case or case.keys() & {"compress", "compress_down"}:
        return 5e-4
    return 2e-4 if is_adaptive or case["mode"] == "dinno" else 5e-6


def is_reproducible(case):
    """Whether the weights do not depend on which worker is faster."""
    is_asynchronous = case["mode"] in ("downpour", "easgd", "gem", "dana") and not case.get("synchronous")
    return count_workers(case) == 1 or not (is_asynchronous or "backup_workers" in case)


def _equals_one_process(case):
    """Whether batches are split, and all code that needs the global batch gets it."""
    if "split_batches" not in case or case.keys() & {"compress", "amp"} or case.get("gather_loss") is False:
        return False
    return "fixed_micro_batches" in case or case.get("net") != "dropout"


def _is_on_a_graph(case):
    return MODES.canonical(case["mode"]) in modes_with_option("graph")


def _takes_each_sample_once(case):
    stops = case.keys() & {"rounds", *_STOPPING} or case.get("callback") == "stop"
    repeats = case.get("optimizer") == "lbfgs" or case.get("amp") == "fp16"
    repeats |= "micro_batch" in case and case.get("objective") == "dice"  # in two passes
    fills_up = case.get("objective") == "manual" and case["mode"] == "allreduce"  # with samples that do not count
    leaves_out = case.keys() & {"train_split", "classes", "drop_last"}
    cycles = "cycle_data" in case or _is_on_a_graph(case)
    return not (stops or repeats or fills_up or leaves_out or cycles)


def _has_known_validation(case):
    if case.get("callback") == "anneal" and case.keys() & _STOPPING:  # the epoch after a stop begins without its hook
        return False
    if case.get("objective") == "dice":
        return False
    return not case.keys() & {"train_split", "classes"} and case.get("class_weights") != ["balanced"]


def _check_validation(problem, model, history):
    x, y, weights = problem.rows_in_use(problem.validation)
    samples = history.get("best_weights", history["validations"][-1])["samples"]  # when the model's weights were scored
    if problem.case.get("callback") == "anneal":  # on the virtual clock, the callback has changed a copy
        ends = [epoch["samples"] for epoch in history["epochs"]]
        model.gain = 1 + ends.index(ends[-1]) / 2  # epochs that one long round ends together have the first one's gain
    amp = get_amp(problem.case.get("amp"))
    with torch.no_grad(), torch.autocast("cpu", amp, enabled=amp is not None):
        output = model.cpu().eval()(x)
    losses = functional.cross_entropy(widen_16_bits(output), y, reduction="none")
    expected = float((losses * weights).sum() / weights.sum())
    reported = {entry["samples"]: entry["val_loss"] for entry in history["validations"]}[samples]
    assert abs(reported - expected) < 1e-5 * max(1, expected), f"val_loss is {reported}, not {expected}"


def _resume(problem, comm):
    """The model of a run that resumes from the case's first checkpoint; None if there is none before the last."""
    if "checkpoint" not in problem.case:
        return None
    names = sorted((name for name in os.listdir(problem.folder / "checkpoints") if name.isdigit()), key=int)
    if len(names) < 2:
        return None
    changes = _WRITING | {"restore": f"@/checkpoints/{names[0]}", "snapshots_per_epoch": None}
    return problem.fit(comm or make_world(problem.case), **changes)[0]


def _run_general_path(problem, is_real):
    """The model of the same training on the virtual clock, with no neutral option and no fast path.

    Returns None if that is the run itself, or need not give the same weights.
    """
    case = problem.case
    if is_reproducible(case) and (is_real or case.keys() & NEUTRAL.keys()):
        changes = dict.fromkeys((*NEUTRAL, "output"))
        if case.keys() & _STOPPING or case.get("callback") == "stop":  # which takes effect at a validation
            del changes["validate_every"], changes["validation_freq"]
        elif case.get("schedule") == "plateau":  # whose patience counts validations
            del changes["validation_freq"]
        if case.keys() & {"compress", "compress_down", "rand_zero", "zero"}:  # slices are encoded one by one
            del changes["n_servers"]
        else:
            changes["ranks"] = case["ranks"] - case.get("n_servers", 1) + 1
        if "cycle_data" in case:  # which a parameter server refuses
            del changes["exchange"]
        if "master_trains" in case:
            changes["ranks"] = case["ranks"] + 1
    elif is_real and "record" in case and "checkpoint" not in case:
        changes = _WRITING | {"replay": "@/record", "transport": None, "output": "@/replayed"}
    else:
        return None
    if "device" in case:
        changes["device"] = "cpu"
    with _without_fast_paths():
        return problem.fit(make_world({**case, "ranks": max(2, changes.get("ranks", case["ranks"]))}), **changes)[0]


@contextmanager
def _without_fast_paths():
    with mock.patch("nnlo.tensors.fused.LIBRARY", None), mock.patch.dict(os.environ, {DIRECT_LINEAR_GRAD: "0"}):
        yield

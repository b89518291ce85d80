"""Whatever is accepted has its effect: each option by itself, and random combinations on the virtual clock."""

from __future__ import annotations

import re
from itertools import chain, count, islice
from pathlib import Path

import pytest
import torch

from nnlo import combinations
from nnlo.algos import MODES
from nnlo.cli.training import command
from nnlo.comm.virtual import VirtualWorld
from nnlo.options import flag_of
from nnlo.resolve.foreign_flags import ForeignArguments
from nnlo.training.config.core import option_names
from nnlo.training.config.legacy import LegacyArguments
from tests.combinations.cases import CHANGING, COMPANIONS, NEUTRAL, draw
from tests.combinations.effects import OBSERVED, list_ignored
from tests.combinations.oracles import assert_close
from tests.combinations.plain import has_plain_loop
from tests.combinations.problems import Problem
from tests.combinations.runner import quietly, run_cases

TESTS = Path(__file__).parents[2]

#: Options whose effect a tiny training on the virtual clock does not show, so that they have tests of their own.
TESTED_ELSEWHERE = """
    batch_shares bucket_mib cache_data callback check_data checkpoint_every checkpoint_interval collective_backend
    compile copy_command data deterministic device dry_run evaluate exchange export feature_columns fused
    graph_attempts graph_file keep label_columns log_file log_level log_lr loss master_gpu master_trains
    max_bad_updates max_gpus min_workers mode model model_params monitor n_servers on_bad_file on_worker_loss output
    overwrite predict preload_data replay report restore sample_axis save_model save_trainable_only split_batches
    stall_timeout team_backend tensorboard track train_data transport trial_name val_data verbose wait weights
    class_axis output_kind sample_sizes val_features_name val_labels_name val_sample_weights_name
    restore_best_weights shuffle_shards read_threads test_data
    share_validation test_features_name test_labels_name test_sample_weights_name val_batch
""".split()  # noqa: SIM905


def test_every_option_has_a_test_of_its_effect():
    """A new option gets values in tests/combinations/cases.py, or a test of its own and its name above."""
    line = command()
    options = {action.dest for action in line.parser._actions if line.field(action.dest)}
    options -= option_names(ForeignArguments) | option_names(LegacyArguments)
    assert options - CHANGING.keys() - set(OBSERVED) == set(TESTED_ELSEWHERE)
    tests = "\n".join(path.read_text() for path in TESTS.rglob("*.py") if "combinations" not in str(path))
    for name in TESTED_ELSEWHERE:
        assert re.search(rf"\b{name}=|{flag_of(name)}\b", tests), f"no test gives {name}"


def test_the_terms_of_the_table_are_options_or_situations():
    flags = {flag for action in command().parser._actions for flag in action.option_strings} | {"--n-fold"}
    situations = {value for name, value in vars(combinations).items() if name.isupper() and isinstance(value, str)}
    for rule in chain(*combinations.RULES.values()):
        for term in chain(*map(combinations.split_terms, (rule.subjects, rule.beside, rule.without))):
            assert term in situations or term.split()[0] in flags, term


@pytest.mark.parametrize("mode", ["local", "easgd"])
def test_fit_gives_an_optimizer_and_its_settings_to_workers_that_have_their_own(mode, tmp_path):
    own = {"worker_optimizer": "adam", "worker_optimizer_params": {"lr": 0.02}}
    models = [
        Problem({"mode": mode, **case}, tmp_path).fit(None)[0] for case in (own, {"optimizer": "adam", "lr": 0.02})
    ]
    assert_close("by either name", models[0].state_dict(), models[1].state_dict(), 0)


def test_a_function_that_is_named_like_the_optimizer_of_a_mode_keeps_its_rate(tmp_path):
    def sgd(model):
        return torch.optim.SGD(model.parameters(), lr=0.003)

    _, history = Problem({"mode": "dsgd", "optimizer": sgd}, tmp_path).fit(VirtualWorld(3))
    assert history["epochs"][-1]["lr"] == 0.003


@pytest.mark.slow
def test_an_option_changes_the_result_or_is_refused_or_warned_of():
    """`python -m tests.combinations --effects` tries each in all modes, or on all kinds of data."""
    with quietly(logs=True):
        assert list_ignored() == []


@pytest.mark.sweep
@pytest.mark.slow
@pytest.mark.timeout(900)  # up to 150 cases, each of which trains several times
@pytest.mark.parametrize("thirds", [1, pytest.param(3, marks=pytest.mark.sweep)])
def test_random_combinations(thirds):
    """`python -m tests.combinations` tries more."""
    rare = (seed for seed in count(50 * thirds) if has_plain_loop(draw(seed)))  # a new mode changes all draws
    counts, faults = run_cases({seed: draw(seed) for seed in chain(range(50 * thirds), islice(rare, 4 * thirds))})
    assert faults == []
    assert counts["trained"] >= 30 * thirds
    assert min(counts[oracle] for oracle in ("plain loop", "resumed", "val_loss")) >= 5 * thirds / 3


def test_combinations_that_need_care():
    saving = {"checkpoint": "@/checkpoints", "synchronous": True}
    cases = [
        {**saving, "pipeline": True, "compress_down": "qsgd"},
        {**saving, "pipeline": True, "source": "generator", "ranks": 4},
        {"mode": "dsgd", "sync_every": 20, "epochs": 1},  # one round is longer than the run
        {"synchronous": True, "scheduler": "halving", "schedule": "cosine"},
        {"snapshots_per_epoch": 2, "output": "@/output", "callback": "rate"},
        {"mode": "easgd", "ranks": 2, "checkpoint": "@/checkpoints", "compress": "topk", "callback": "batches"},
        {"mode": "sign", "ranks": 1, "callback": "anneal", "lr": 0.01, "output": "@/output", "jsonl": True},
    ]
    counts, faults = run_cases(dict(enumerate(cases)))
    assert (faults, counts["trained"], counts["resumed"], counts["plain loop"]) == ([], 7, 3, 1)


def test_code_that_gets_the_global_batch_is_that_of_one_process():
    whole = {"mode": "allreduce", "ranks": 4, "batch": 7, "net": "norm", "sync_batchnorm": True}
    whole |= {"gather_loss": True, **COMPANIONS["gather_loss"], "collate_whole": True, **COMPANIONS["collate_whole"]}
    cases = [whole | {"checkpoint": "@/checkpoints", "ema": 0.7}, whole | {"source": "sampler", "clip_norm": 0.1}]
    counts, faults = run_cases(dict(enumerate(cases)))
    assert (faults, counts["one process"], counts["resumed"]) == ([], 2, 1)


def test_augmentation_is_that_of_one_process():
    augmented = {"mode": "allreduce", "ranks": 4, "batch": 7, "augments": True, **COMPANIONS["augments"]}
    cases = [
        augmented | {"net": "norm", "sync_batchnorm": True, "checkpoint": "@/checkpoints"},
        augmented | {"source": "sampler", "micro_batch": 2},
    ]
    counts, faults = run_cases(dict(enumerate(cases)))
    assert (faults, counts["one process"], counts["resumed"]) == ([], 2, 1)


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize(
    "case",
    [
        {"objective": "dice"},
        {"objective": "samples", "net": "experts"},
        {"fixed_micro_batches": True, "net": "dropout", "source": "arrays"},
        {"fixed_micro_batches": True, "net": "norm", "objective": "dice"},
    ],
    ids=["gathered", "masked", "dropout", "BatchNorm"],
)
def test_micro_batches_give_the_weights_of_one_rank_also_after_a_resume(case, tmp_path):
    """Batches of 8 have unequal parts on three workers, and the last one leaves a worker nothing."""
    problem = Problem({"mode": "allreduce", "split_batches": True, "batch": 8, "micro_batch": 2, **case}, tmp_path)
    problem.dtype = torch.float64
    size = 2 if "fixed_micro_batches" in case else None
    expected = problem.fit(VirtualWorld(2), micro_batch=size)[0].state_dict()
    whole = problem.fit(VirtualWorld(4), checkpoint="@/checkpoints")[0]
    resumed = problem.fit(VirtualWorld(3), restore="@/checkpoints/000001", micro_batch=size or 3)[0]
    assert_close("three workers", whole.state_dict(), expected, 1e-9)
    assert_close("the resumed run", resumed.state_dict(), expected, 1e-9)


def test_a_case_has_three_to_six_options_and_all_values_are_drawn():
    cases = [draw(seed) for seed in range(3000)]
    assert min(map(len, cases)) >= 3 + 3  # with the mode, the source and the ranks
    assert {name for case in cases for name in case} >= CHANGING.keys() | NEUTRAL.keys()
    assert {case["mode"] for case in cases} == set(MODES)

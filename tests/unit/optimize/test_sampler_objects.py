"""A sampler object of Optuna keeps what it has learnt when its study is rebuilt, after a resume or under a pruner."""

import threading
from dataclasses import replace

import pytest

import nnlo
from nnlo.optimize.searchers import Candidate
from nnlo.optimize.searchers.optuna import GivenSampler, OptunaSearcher
from nnlo.optimize.space_file import as_space
from tests.support.searching import SQUARE, observe, points, quadratic, search

optuna = pytest.importorskip("optuna")
pytest.importorskip("cmaes")
pytestmark = pytest.mark.filterwarnings("ignore::optuna.exceptions.ExperimentalWarning")

GRID = {"x": [-1, 0, 1, 2], "y": [1, 3, 5, 7, 9]}
ARGUMENTS = {
    "CmaEsSampler": {},
    "TPESampler": {"n_startup_trials": 4},
    "NSGAIISampler": {"population_size": 4},
    "QMCSampler": {"scramble": True, "warn_asynchronous_seeding": False},
    "GridSampler": {"search_space": GRID},
}


def make_searcher(kind, seed, space=SQUARE):
    sampler = getattr(optuna.samplers, kind)(seed=seed, **ARGUMENTS[kind])
    return OptunaSearcher(space, 0, 100, sampler=GivenSampler(sampler))


def read_generation(searcher):
    """The generation that the sampler has given to the latest trial."""
    attributes = searcher._study._study.trials[-1].system_attrs
    return next(value for key, value in attributes.items() if key.endswith(":generation"))


def search_with_pauses(searcher, trials):
    """Every third trial pauses with a provisional cost, and ends four trials later. Returns each question."""
    ended = []
    paused = []
    questions = []
    for number in range(trials):
        if paused and paused[0].number == number - 4:
            ended.append(observe(paused.pop(0), quadratic))
        known = [*ended, *paused]
        point = searcher.choose(number, known, [])
        questions.append((number, known, point))
        result = observe(Candidate(number, point, len(known)), quadratic)
        if number % 3:
            ended.append(result)
        else:
            paused.append(replace(result, cost=result.cost * 1.5))
    return questions


@pytest.mark.parametrize(("kind", "size"), [("CmaEsSampler", 6), ("NSGAIISampler", 4)])
def test_a_new_sampler_without_a_seed_goes_on_in_the_last_generation(kind, size):
    last = search(make_searcher(kind, 1), quadratic, 5 * size + 3, blocks=1)[-1]
    resumed = make_searcher(kind, None)
    resumed.ask(last.number, last.ended, last.running)
    assert read_generation(resumed) == 5


@pytest.mark.parametrize("seed", [1, None])
def test_cmaes_advances_among_paused_trials(seed):
    searcher = make_searcher("CmaEsSampler", seed)
    search_with_pauses(searcher, 24)
    assert read_generation(searcher) == 3


@pytest.mark.parametrize("kind", list(ARGUMENTS))
def test_a_seeded_sampler_resumes_among_paused_trials_with_the_same_points(kind):
    for number, known, point in search_with_pauses(make_searcher(kind, 1), 18)[5::4]:
        assert make_searcher(kind, 1).choose(number, known, []) == point


@pytest.mark.parametrize("kind", list(ARGUMENTS))
def test_a_sampler_without_a_seed_is_told_each_trial_once(kind):
    searcher = make_searcher(kind, None)
    questions = search_with_pauses(searcher, 8)
    told = [trial.params for trial in searcher._study._study.trials if trial.state.name != "FAIL"]
    assert told == [point for _, _, point in questions]


@pytest.mark.parametrize("kind", ["CmaEsSampler", "TPESampler", "NSGAIISampler"])
def test_a_seeded_sampler_resumes_after_points_that_were_replaced(kind):
    space = as_space({"x": (-2, 2), "y": (0, 5)})
    for call in search(make_searcher(kind, 1, space), quadratic, 26)[9::4]:
        assert make_searcher(kind, 1, space).choose(call.number, call.ended, call.running) == call.answer


def test_a_sampler_that_cannot_be_copied_serves_every_study():
    class Locking(optuna.samplers.RandomSampler):
        lock = None

    sampler = Locking(seed=1)
    sampler.lock = threading.Lock()
    questions = search_with_pauses(OptunaSearcher(SQUARE, 0, 9, sampler=GivenSampler(sampler)), 9)
    assert len({point["x"] for _, _, point in questions}) == 9


@pytest.mark.parametrize("blocks", [1, 3])
def test_a_grid_gives_each_point_once(blocks):
    searcher = make_searcher("GridSampler", None)
    searcher.try_first([{"x": 0.5, "y": 0.5}])
    tried = points(search(searcher, quadratic, searcher.trials, blocks))
    wanted = [(0.5, 0.5), *((x, y) for x in GRID["x"] for y in GRID["y"])]
    assert sorted((point["x"], point["y"]) for point in tried) == sorted(wanted)


@pytest.mark.parametrize(("grid", "first"), [([1.0, 2.0, 3.0], []), ([1.0], [4.0])])
def test_an_exhausted_grid_ends_a_search_also_after_a_resume(grid, first, tmp_path):
    options = {"output": tmp_path, "opt_restore": True, "points_to_evaluate": [{"x": x} for x in first] or None}
    for trials in (2, 10, 10):
        sampler = optuna.samplers.GridSampler({"x": grid})
        result = nnlo.search(
            lambda trial: trial.params["x"], {"x": (0.0, 5.0)}, trials=trials, optuna_sampler=sampler, **options
        )
    assert sorted(trial["x"] for trial in result.trials) == grid + first

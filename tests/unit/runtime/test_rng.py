"""`RngState` saves, seeds and restores the global generators."""

from __future__ import annotations

import random

import numpy as np
import pytest
import torch

from nnlo.runtime.rng import RngState, isolated_rng, read_numpy_seed


def draw() -> tuple[float, ...]:
    """NumPy and Python keep every other normal number for the next call."""
    return np.random.rand(), np.random.randn(), random.random(), random.gauss(), torch.rand(1).item()


def draw_bytes(seed: int, as_stored: bool = False) -> list[tuple[int, ...]]:
    """The low bytes of the first words of torch, NumPy and Python."""
    RngState.seed(seed, as_stored=as_stored)
    python = [random.getrandbits(32) % 256 for _ in range(8)]
    return [tuple(torch.randint(256, (8,)).tolist()), tuple(np.random.randint(256, size=8).tolist()), tuple(python)]


@pytest.mark.parametrize("first", [0, 2**32 - 50, 2**63 - 50])
def test_no_two_streams_of_consecutive_seeds_are_equal(first: int) -> None:
    streams = [stream for seed in range(first, first + 100) for stream in draw_bytes(seed)]
    assert len(set(streams)) == 300
    assert draw_bytes(first) == streams[:3]
    assert torch.initial_seed() == first


def test_what_stored_runs_build_again_gets_the_seed_itself() -> None:
    assert draw_bytes(2**40 + 7, as_stored=True)[1] == tuple(np.random.RandomState(7).randint(256, size=8))


def test_the_context_restores_after_an_error_too() -> None:
    draw()
    with pytest.raises(KeyError), RngState():
        expected = draw()
        raise KeyError
    assert draw() == expected


@pytest.mark.parametrize("kind", [np.random.MT19937, np.random.PCG64, np.random.Philox])
def test_a_stored_snapshot_gives_the_same_numbers(kind: type[np.random.BitGenerator]) -> None:
    original = np.random.get_bit_generator()
    np.random.set_bit_generator(kind(1))
    try:
        draw()
        snapshot = RngState()
        expected = draw()
        RngState.from_state_dict(snapshot.state_dict()).restore()
        assert draw() == expected
    finally:
        np.random.set_bit_generator(original)


def test_the_stored_form_has_the_states_as_the_libraries_give_them() -> None:
    state = RngState().state_dict(with_devices=True)
    assert list(state) == ["torch", "numpy", "python", "devices"]
    assert torch.equal(state["torch"], torch.get_rng_state())
    np.testing.assert_equal([np.asarray(item) for item in state["numpy"]], list(np.random.get_state()))
    version, words, gauss = state["python"]
    assert (version, tuple(words.tolist()), gauss) == random.getstate()


@pytest.mark.parametrize("as_stored", [False, True])
def test_a_seed_of_nnlo_is_not_the_scripts(as_stored: bool) -> None:
    np.random.seed(3)
    with isolated_rng(2**62 + 1, as_stored=as_stored):
        assert read_numpy_seed() is None
        with isolated_rng(2**62 + 2):
            np.random.seed(4)
            assert read_numpy_seed() == 4
        assert read_numpy_seed() is None
    assert read_numpy_seed() == 3


def test_a_stored_seed_keeps_its_owner() -> None:
    RngState.seed(1)
    of_worker = RngState().state_dict()
    np.random.seed(3)
    of_script = RngState().state_dict()
    RngState.seed(2)
    RngState.from_state_dict(of_worker).restore()
    assert read_numpy_seed() is None
    RngState.from_state_dict(of_script, is_scripts=True).restore()
    assert read_numpy_seed() == 3


def test_a_trial_may_set_the_seed_of_its_search() -> None:
    RngState.seed(0, as_stored=True)
    np.random.seed(0)
    assert read_numpy_seed() == 0

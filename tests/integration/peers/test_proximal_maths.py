"""Prox-PDA and NEXT on f_i(x) = h_i / 2 (x - c_i)^2 from x = 0, against iterates worked out by hand and in matrices."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
import torch

from tests.support.gossip_nodes import Matrix, N, Nodes

PAIR = [0.0, 4.0]
CYCLE = (1 + np.arange(10) / 9, np.arange(10.0))
BEST = 46 / 9
#: These steps solve the local problems of CYCLE to eight digits for Prox-PDA, and to five for NEXT.
EXACT = {"lr": 4 / 5.5, "prox_beta": 1.0, "prox_steps": 8}
LINEAR = {"lr": 0.1, "next_tau": 20.0}
FULL = {**LINEAR, "next_steps": 3, "next_curvature": 1.5}


def quadratics(mode: str, h: Any, c: Any, **options: Any) -> Nodes:
    nodes = Nodes(mode, len(c), **options)
    nodes.a = np.broadcast_to(h, len(c))[:, None] * 1.0
    nodes.c = np.tile(np.array(c)[:, None], N)
    for x, state in zip(nodes.x, nodes.state, strict=True):
        nodes.algorithm.start(x, torch.zeros_like(x), state)
    return nodes


def iterates(nodes: Nodes, rounds: int) -> Matrix:
    """Shape (rounds, nodes)."""
    found = []
    for _ in range(rounds):
        nodes.round(nodes.algorithm.sync_every)
        found.append(nodes.weights[:, 0])
    return np.array(found)


@pytest.mark.parametrize(
    ("mode", "h", "options", "expected"),
    [
        ("prox-pda", 2, {"prox_beta": 1.0, "prox_steps": 3, "lr": 0.5}, [(0, 2), (1, 2), (1.5, 2), (1.75, 2)]),
        ("prox-pda", 1, {"prox_beta": 2.0, "lr": 1.0}, [(0, 1), (1, 0.75), (1, 1.3125)]),
        ("next", 1, {"next_tau": 2.0, "lr": 0.5}, [(x, x) for x in (1, 1.5, 1.75, 1.875)]),
        (
            "next", 1, {"next_tau": 1.0, "next_steps": 3, "next_curvature": 1.0, "lr": 0.5},
            [(x, x) for x in (1, 1.5, 1.75, 1.875)],
        ),
    ],
)  # fmt: skip
def test_two_nodes(mode: str, h: float, options: dict[str, Any], expected: list[tuple[float, float]]) -> None:
    assert np.array_equal(iterates(quadratics(mode, h, PAIR, **options), len(expected)), expected)


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("mode", "options", "after_100", "after_300"),
    [
        ("prox-pda", EXACT, 5e-9, 0.0),
        ("prox-pda", {"lr": 1.0, "prox_beta": 1.0}, 2e-7, 0.0),
        ("next", LINEAR, 3e-3, 4e-9),
        ("next", FULL, 5e-3, 7e-9),
    ],
)
def test_a_cycle_of_ten(mode: str, options: dict[str, Any], after_100: float, after_300: float) -> None:
    nodes = quadratics(mode, *CYCLE, **options)
    errors = []
    for _ in range(3):
        errors.append(np.abs(iterates(nodes, 100)[-1] - BEST).max())
        kept = nodes.kept("p") if mode == "prox-pda" else nodes.kept("y") - nodes.kept("gradient")
        np.testing.assert_allclose(kept.sum(0), 0, atol=1e-11)
    assert errors[0] == pytest.approx(after_100, rel=0.25)
    assert errors[2] == pytest.approx(after_300, rel=0.25, abs=1e-13)
    if mode == "prox-pda":
        np.testing.assert_allclose(nodes.kept("p"), -nodes.a * (BEST - nodes.c), atol=1e-11)


@pytest.mark.slow
@pytest.mark.parametrize(("weight", "limit"), [(15.0, 37 / 9), (100.0, 0.0)])
def test_an_l1_term_moves_the_limit(weight: float, limit: float) -> None:
    np.testing.assert_allclose(
        iterates(quadratics("next", *CYCLE, **LINEAR, next_l1=weight), 300)[-1], limit, atol=1e-7
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mode", "options"),
    [("prox-pda", {"lr": 1.0, "prox_beta": 0.55}), ("next", {**FULL, "lr": 1.0, "next_tau": 1.0, "next_steps": 5})],
)
def test_steps_that_are_too_long_diverge(mode: str, options: dict[str, Any]) -> None:
    assert np.abs(iterates(quadratics(mode, *CYCLE, **options), 60)[-1]).max() > 1e3


@pytest.mark.sampled(5)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("graph", "size", "bound"),
    [("cycle", 2, 1.0), ("cycle", 10, 0.5), ("cycle", 9, 0.4585), ("wheel", 10, 0.2136), ("complete", 10, 1 / 21)],
)
@pytest.mark.parametrize("factor", [0.95, 1.05])
def test_the_gradient_form_is_stable_above_its_bound_on_beta(graph: str, size: int, bound: float, factor) -> None:
    """The bound is h / lambda_min(2.5 D + 1.5 A)."""
    nodes = quadratics("prox-pda", 1, np.arange(size) ** 2.0, graph=graph, lr=1.0, prox_beta=factor * bound)
    moves = np.abs(np.diff(iterates(nodes, 60), axis=0)).max(1)
    assert bool(moves[-1] < moves[-11]) is (factor > 1)


def test_the_gradient_form_is_an_extra_recursion() -> None:
    nodes = quadratics("prox-pda", *CYCLE, graph="wheel", lr=1.0, prox_beta=1.5)
    edges = (nodes.mixings[0].matrix > 0) - np.eye(10)
    degrees = edges.sum(1)
    lazy = np.eye(10) + edges / degrees[:, None]
    x = iterates(nodes, 8)
    expected = (x[1:-1] - x[:-2] / 2) @ lazy.T - CYCLE[0] * (x[1:-1] - x[:-2]) / (3.0 * degrees)
    np.testing.assert_allclose(x[2:], expected, rtol=0, atol=1e-13)


@pytest.mark.parametrize(
    ("mode", "options", "other", "theirs"),
    [
        (
            "prox-pda",
            {"lr": 1.0, "prox_beta": 2.0, "prox_steps": 3},
            "dinno",
            {"lr": 0.125, "rho": 2.0, "rho_scale": 1.0, "primal_steps": 3},
        ),
        ("next", {"lr": 0.25, "next_tau": 40.0}, "dsgt", {"lr": 0.0625}),
    ],
)
def test_forms_that_equal_other_modes(mode: str, options: dict[str, Any], other: str, theirs: dict[str, Any]) -> None:
    first, second = quadratics(mode, *CYCLE, **options), quadratics(other, *CYCLE, **theirs)
    assert np.array_equal(iterates(first, 6), iterates(second, 6))


def test_the_step_of_next_falls() -> None:
    """A single node with h = tau moves by the share a of its distance."""
    nodes = quadratics("next", 1, [1.0], lr=0.5, next_tau=1.0, next_mu=0.5)
    assert iterates(nodes, 2)[:, 0].tolist() == [0.5, 0.5 + 0.375 * 0.5]
    assert nodes.algorithm.report(nodes.state[0]) == {"lr": 0.375}

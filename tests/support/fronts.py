"""The Pareto front by its definition, and what a search's folder has of it."""

from pathlib import Path


def front_of(costs):
    """The keys of the cost vectors that no other dominates, sorted by these."""

    def is_dominated(own):
        return any(other != own and all(a <= b for a, b in zip(other, own, strict=True)) for other in costs.values())

    return sorted((key for key in costs if not is_dominated(costs[key])), key=lambda key: (costs[key], key))


def assert_weights_are_kept(folder, numbers):
    expected = {f"trial-{number:04d}.{suffix}" for number in numbers for suffix in ("pt", "safetensors", "json")}
    assert {path.name for path in Path(folder, "pareto").iterdir()} == expected

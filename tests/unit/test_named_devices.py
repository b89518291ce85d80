"""Every tensor that nnlo creates names its device, since a script may have made a GPU the default one."""

import ast
from pathlib import Path

import pytest
from torch.utils._device import _device_constructors

SOURCE = Path(__file__).parents[2] / "nnlo"
FACTORIES = {function.__name__ for function in _device_constructors()}


def find_unnamed(text):
    """The lines that use a factory other than in a call, or a `partial`, with `device`."""
    named = set()
    for node in ast.walk(ast.parse(text)):  # which yields a call before its parts
        match node:
            case ast.Call(func, args, keywords) if any(keyword.arg == "device" for keyword in keywords):
                named.update([func, *args[:1]])
            case ast.Attribute(ast.Name("torch"), name) if name in FACTORIES and node not in named:
                yield node.lineno
            case ast.ImportFrom("torch", names) if FACTORIES & {alias.name for alias in names}:
                yield node.lineno


@pytest.mark.parametrize(
    "text",
    ["torch.zeros(1)", "partial(torch.ones, 1)", "from torch import eye", "torch.tensor(torch.rand(1), device='cpu')"],
)
def test_a_missing_device_is_found(text):
    assert list(find_unnamed(text)) == [1]


@pytest.mark.slow
def test_all_factories_get_a_device():
    texts = {path: text for path in SOURCE.rglob("*.py") if "torch" in (text := path.read_text())}
    assert [f"{path}:{line}" for path, text in texts.items() for line in find_unnamed(text)] == []

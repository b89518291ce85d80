"""Takes the training samples out of a traced model before torch saves it.

torch stores the example inputs, every buffer, and all the memory that a constant is a view of, which may be a whole
dataset. A buffer may be a cache of the last batch, so it is zeroed unless the graph reads it or the `state_dict` has
it. ONNX needs none of this: it stores only the elements that its graph reads.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, fx, nn

from nnlo.tensors.module_state import read_state_dict
from nnlo.tensors.named import saved_name
from nnlo.torch_compat import script_graphs

#: The operators of `buffer.copy_(x)` and `buffer[...] = x`, which do not read the values of their first argument.
_WRITING_OPERATORS = ("copy_", "select", "slice")


def clear_program(program: torch.export.ExportedProgram) -> None:
    """Remove the samples from a result of `torch.export.export`."""
    # torch checks the shapes of later inputs only if the program has example inputs.
    arguments, keywords = program.example_inputs
    program.example_inputs = tuple(map(torch.zeros_like, arguments)), keywords
    buffers = program.graph_signature.inputs_to_buffers
    unread = {buffers[node.name] for node in program.graph.nodes if node.name in buffers and not _is_node_read(node)}
    for name, value in program.constants.items():  # including the buffers that are not persistent
        if isinstance(value, Tensor):
            program.constants[name] = torch.zeros_like(value) if name in unread else value.clone()


def clear_trace(traced: nn.Module, module: nn.Module) -> None:
    """Remove the samples from `traced`, the result of `torch.jit.trace` for `module`, whose buffers change too."""
    read = {node.s("name") for node in _find_nodes(traced, "prim::GetAttr") if _is_value_read(node.output())}
    state = read_state_dict(module)
    for name, buffer in traced.named_buffers():
        if saved_name(name) not in state and name.rpartition(".")[2] not in read:
            buffer.zero_()
    for node in _find_nodes(traced, "prim::Constant"):
        if node.hasAttribute("value") and node.kindOf("value") == "t":
            node.t_("value", node.t("value").clone())


def _find_nodes(traced: nn.Module, kind: str) -> list[Any]:
    return [node for graph in script_graphs(traced) for node in graph.findAllNodes(kind)]


def _is_node_read(node: fx.Node) -> bool:
    return any(
        not str(user.target).startswith(tuple(f"aten.{name}." for name in _WRITING_OPERATORS))
        or user.args[0] is not node
        or _is_node_read(user)
        for user in node.users
    )


def _is_value_read(value: Any) -> bool:
    return any(
        use.user.kind().removeprefix("aten::") not in _WRITING_OPERATORS
        or use.offset != 0
        or _is_value_read(use.user.output())
        for use in value.uses()
    )

"""Each private name of torch does what nnlo expects, is missed clearly, and is used in one file alone."""

from __future__ import annotations

import ast
import inspect
import runpy
import sys
import warnings
from collections import OrderedDict
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.utils.data import get_worker_info
from torch.utils.data._utils import worker

from nnlo import torch_compat
from nnlo.errors import OptionsError

ROOT = Path(__file__).parents[2]


def import_anew():
    return SimpleNamespace(**runpy.run_path(torch_compat.__file__))


@pytest.fixture(params=["private", "fallback"])
def compat(request, monkeypatch):
    if request.param == "fallback":
        for name in ("_foreach_zero_", "_foreach_copy_", "_C._has_storage", "nn.modules.batchnorm._BatchNorm"):
            monkeypatch.delattr(f"torch.{name}")
    return import_anew()


@pytest.fixture
def optimizer():
    with torch_compat.skip_compiler_import():
        return torch.optim.SGD([torch.ones(1)], lr=1.0)


def test_tensors_are_zeroed(compat):
    rows = torch.ones(2, 2)
    compat.zero_all(list(rows))
    assert not rows.any()


def test_tensors_are_copied(compat):
    rows = torch.ones(2, 2)
    compat.copy_all(list(rows), list(torch.eye(2)))
    assert torch.equal(rows, torch.eye(2))


def test_a_sparse_tensor_has_no_storage(compat):
    assert compat.has_storage(torch.ones(2))
    assert not compat.has_storage(torch.ones(2).to_sparse())


def test_batch_norms_are_recognised(compat):
    layers = [nn.BatchNorm2d(1), nn.SyncBatchNorm(1), nn.InstanceNorm1d(1)]
    assert [isinstance(layer, compat.BATCH_NORMS) for layer in layers] == [True, True, False]


def test_a_write_advances_the_version():
    tensor = torch.ones(2)
    assert torch_compat.tensor_version(tensor) + 1 == torch_compat.tensor_version(tensor.add_(1))


def test_the_hooks_of_a_tensor_are_found():
    tensor = torch.ones(2, requires_grad=True)
    first, second = tensor.register_hook(abs), tensor.register_post_accumulate_grad_hook(print)
    assert torch_compat.backward_hooks(tensor) == {first.id: abs}
    assert torch_compat.accumulation_hooks(tensor) == {second.id: print}


def test_the_hooks_of_a_module_are_found():
    module = nn.Identity()
    kinds = ("forward_pre", "forward", "full_backward_pre", "full_backward")
    handles = [getattr(module, f"register_{kind}_hook")(print) for kind in kinds]
    assert list(torch_compat.module_hooks(module)) == [{handle.id: print} for handle in handles]


def test_the_hooks_of_an_optimizer_are_found(optimizer):
    handles = [optimizer.register_step_pre_hook(print), optimizer.register_step_post_hook(print)]
    assert torch_compat.list_step_hooks(optimizer) == [handle.id for handle in handles]


def test_the_tables_of_a_module_include_none():
    module = nn.Linear(1, 1, bias=False)
    module.register_buffer("cache", None, persistent=False)
    module.register_module("head", None)
    assert torch_compat.own_parameters(module) == {"weight": module.weight, "bias": None}
    assert torch_compat.own_buffers(module) == {"cache": None}
    assert torch_compat.own_modules(module) == {"head": None}
    assert torch_compat.non_persistent_buffers(module) == {"cache"}
    assert vars(module).keys() - torch_compat.MODULE_INTERNALS == {"in_features", "out_features"}


def test_only_a_view_shares_storage():
    tensor = torch.ones(2)
    assert not torch_compat.may_share_storage(tensor)
    assert torch_compat.may_share_storage(tensor[:1])


def test_without_a_count_any_storage_may_be_shared(monkeypatch):
    monkeypatch.delattr("torch._C._storage_Use_Count")
    assert torch_compat.may_share_storage(torch.ones(2))


def test_a_node_shows_its_arguments():
    x = torch.eye(2, requires_grad=True)
    node = torch.addmm(x, x, x, alpha=3).grad_fn
    assert torch_compat.saved_argument(node, "alpha") == 3
    assert torch_compat.saved_argument(node, "mat1") is x
    assert torch_compat.saved_argument(node, "missing") is None


@pytest.mark.skipif(
    not hasattr(torch._C._autograd.SavedTensor, "unpack_hook"), reason="in this torch, all arguments count as packed"
)
def test_a_packed_argument_is_recognised():
    x = torch.eye(2, requires_grad=True)
    with torch.autograd.graph.save_on_cpu():
        assert torch_compat.is_packed(x.mm(x).grad_fn, "mat2")
    assert not torch_compat.is_packed(x.mm(x).grad_fn, "mat2")
    assert torch_compat.is_packed(x.mm(x).grad_fn, "missing")


def test_a_state_dict_has_the_versions_of_modules():
    assert torch_compat.get_metadata(nn.BatchNorm1d(1).state_dict()) == {"": {"version": 2}}


def test_metadata_reaches_a_loading_module():
    module, state, seen = nn.Identity(), OrderedDict(), []
    module.register_load_state_dict_pre_hook(lambda _, state, prefix, metadata, *rest: seen.append(metadata))
    torch_compat.set_metadata(state, {"": {"version": 7}})
    module.load_state_dict(state)
    assert seen == [{"version": 7}]


def test_a_scheduler_takes_a_marked_optimizer_for_stepped(optimizer):
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1)
    torch_compat.mark_stepped(optimizer)
    with warnings.catch_warnings(record=True, action="always") as caught:
        scheduler.step()
    assert caught == []


def test_collating_takes_other_functions():
    batch = torch_compat.collate([(1, "a"), (2, "b")], {str: lambda parts, **_: "".join(parts)})
    assert (batch[0].tolist(), batch[1]) == ([1, 2], "ab")


def test_torch_reports_the_worker_info(monkeypatch):
    monkeypatch.setattr(worker, "_worker_info", None)
    torch_compat.set_worker_info("rows", 1, 2, 3)
    info = get_worker_info()
    assert (info.dataset, info.id, info.num_workers, info.seed) == ("rows", 1, 2, 3)


@pytest.mark.slow
def test_a_compiled_module_is_recognised():
    module = nn.Identity()
    assert getattr(torch.compile(module, backend="eager"), torch_compat.COMPILED_MODULE) is module
    assert torch_compat.is_compiler_imported()


@pytest.mark.slow
def test_an_error_of_the_compiler_is_recognised():
    with pytest.raises(RuntimeError) as raised:
        torch.compile(lambda x: x + 1, backend=lambda *_: 1 / 0)(torch.ones(1))
    assert torch_compat.is_compiler_error(raised.value)
    assert not torch_compat.is_compiler_error(RuntimeError())


@pytest.mark.parametrize(
    ("private", "name"),
    [(f"_fused_{kind}_", f"fused_{kind}") for kind in ("sgd", "adam", "adamw")],
)
def test_a_missing_function_is_named_at_its_first_use(private, name, monkeypatch):
    monkeypatch.delattr(f"torch.{private}")
    function = getattr(import_anew(), name)
    with pytest.raises(OptionsError, match=f"{private.split('.')[-1]}', which nnlo needs: install torch"):
        function()


def test_a_missing_attribute_is_named_at_its_first_use(monkeypatch):
    monkeypatch.setattr(nn.Module, "__init__", lambda self: None)
    compat = import_anew()
    with pytest.raises(OptionsError, match="has no '_buffers'"):
        compat.own_buffers(nn.Module())


def test_a_missing_module_is_noticed_at_its_first_use(monkeypatch):
    monkeypatch.setitem(sys.modules, "torch.utils.data._utils.collate", None)
    compat = import_anew()
    with pytest.raises(OptionsError, match="has no 'default_collate_fn_map'"):
        compat.collate([1], {})


def is_private(name):
    return name.startswith("_") and name.strip("_") != "" and not name.endswith("__")


@pytest.fixture
def private_names(optimizer):
    """The private attributes of torch's objects, and the private names in the strings of `torch_compat`."""
    x = torch.eye(1, requires_grad=True)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1)
    objects = [x, x.untyped_storage(), x.addmm(x, x).grad_fn, nn.Module(), optimizer, scheduler]
    nodes = ast.walk(ast.parse(inspect.getsource(torch_compat)))
    texts = [str(node.value) for node in nodes if isinstance(node, ast.Constant)]
    return set(filter(is_private, [*texts, *(name for value in objects for name in dir(value))]))


def find_uses(source, private_names):
    """The private names of torch in a file's imports, attributes and strings, apart from the names that it defines."""
    nodes = list(ast.walk(ast.parse(source)))
    own = {node.name for node in nodes if isinstance(node, ast.FunctionDef)}
    own |= {node.target.id for node in nodes if isinstance(node, ast.AnnAssign) and isinstance(node.target, ast.Name)}
    is_module = "(nn.Module)" in source
    names = []
    for node in nodes:
        if isinstance(node, ast.Attribute) and is_private(node.attr):
            names.append(ast.unparse(node))
            if names[-1] == f"self.{node.attr}" and (isinstance(node.ctx, ast.Store) or not is_module):
                own.add(names[-1])
        elif isinstance(node, ast.Import | ast.ImportFrom):
            names += [f"{getattr(node, 'module', '')}.{alias.name}".lstrip(".") for alias in node.names]
        elif isinstance(node, ast.Constant) and isinstance(node.value, str) and " " not in node.value:
            names.append(node.value)
        elif isinstance(node, ast.Call) and getattr(node.func, "id", "") in ("getattr", "hasattr", "setattr"):
            names.append(f"{ast.unparse(node.args[0])}.{getattr(node.args[1], 'value', '')}")
    foreign = private_names - own
    paths = [name.split(".") for name in set(names) - own]
    return {
        ".".join(path)
        for path in paths
        if path[-1] in foreign or (path[0] in ("torch", "nn") and any(map(is_private, path)))
    }


@pytest.mark.parametrize(
    "source",
    [
        "torch._C._anything()",
        "from torch.utils.data._utils import worker",
        "self.gradient._version",
        "getattr(torch, '_foreach_add_')",
        "vars(optimizer)['_opt_called']",
        "getattr(node, f'_saved_{name}')",
        "'torch._dynamo' in sys.modules",
        "class Net(nn.Module):\n    def count(self):\n        return len(self._buffers)",
    ],
)
def test_a_private_name_is_noticed(source, private_names):
    assert find_uses(source, private_names)


def test_no_other_file_uses_a_private_name(private_names):
    files = [path for folder in ("nnlo", "drivers", "models") for path in (ROOT / folder).rglob("*.py")]
    files.remove(ROOT / "nnlo/torch_compat.py")
    uses = {(path.name, name) for path in files for name in find_uses(path.read_text(), private_names)}
    assert uses == {("tables.py", "_values")}  # the ending of a name in an HDF5 file


def test_a_backward_pass_is_noticed():
    seen = [torch_compat.is_in_backward_pass()]
    x = torch.ones(1, requires_grad=True)
    x.register_hook(lambda _: seen.append(torch_compat.is_in_backward_pass()))
    x.sum().backward()
    assert seen == [False, True]

"""All of torch's private names that nnlo uses; `tests/unit/test_torch_compat.py` keeps them out of the other files.

Where a version of torch lacks a name, a slower public way is taken, or the first use raises OptionsError. What runs for
every batch is looked up once, at import, so that the call goes straight to torch.
"""

from __future__ import annotations

import pkgutil
import sys
import threading
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from functools import partial, wraps
from itertools import compress
from operator import attrgetter
from typing import Any, NoReturn, ParamSpec, TypeVar

import torch
from torch import Tensor, nn
from torch.autograd.forward_ad import unpack_dual
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from nnlo.errors import OptionsError

_P = ParamSpec("_P")
_R = TypeVar("_R")


def _refuse(name: str, *args: Any, **kwargs: Any) -> NoReturn:
    raise OptionsError(f"torch {torch.__version__} has no '{name}', which nnlo needs: install torch 2.13")


def _find(name: str, fallback: Any = None) -> Any:
    """The object "module:attribute"; if it is missing, `fallback` or else a function that raises OptionsError."""
    try:
        return pkgutil.resolve_name(name)
    except (ImportError, AttributeError):
        return fallback or partial(_refuse, name)


def _read(owner: object, name: str) -> Any:
    return getattr(owner, name) if hasattr(owner, name) else _refuse(name)


def _getter(example: object, *names: str) -> Callable[[Any], Any]:
    """`attrgetter(*names)` if `example` has the attributes, or else a function that raises OptionsError."""
    missing = [name for name in names if not hasattr(example, name)]
    return partial(_refuse, missing[0]) if missing else attrgetter(*names)


def _zero_each(tensors: list[Tensor]) -> None:
    for tensor in tensors:
        tensor.zero_()


def _copy_each(targets: list[Tensor], sources: list[Tensor]) -> None:
    for target, source in zip(targets, sources, strict=True):
        target.copy_(source)


#: The number of writes to a tensor. Tensors of the inference mode have none.
tensor_version: Callable[[Tensor], int] = _getter(Tensor, "_version")
#: A context after which a tensor has the version that it had before.
keep_version = _find("torch.autograd:_unsafe_preserve_version_counter", nullcontext)
#: A tensor's hooks by their ids; None if it has never had any.
backward_hooks = _getter(Tensor, "_backward_hooks")
accumulation_hooks = _getter(Tensor, "_post_accumulate_grad_hooks")
#: One call for a list of tensors, which must not be empty.
zero_all = _find("torch:_foreach_zero_", _zero_each)
_copy_all = _find("torch:_foreach_copy_", _copy_each)
is_in_func_transform = _find("torch._C._functorch:is_functorch_wrapped_tensor", lambda tensor: False)
is_func_transform_active = _find("torch._C:_are_functorch_transforms_active", lambda: False)
is_in_vmap = _find("torch._C._functorch:is_batchedtensor", lambda tensor: False)
has_storage = _find("torch._C:_has_storage", lambda tensor: tensor.layout is torch.strided)

#: A module's own dicts, which also have the entries that are None or tied.
own_parameters = _getter(nn.Module(), "_parameters")
own_buffers = _getter(nn.Module(), "_buffers")
#: The method by which `Module.to` converts tensors, of a module or its class. A module with further state overrides it.
conversion_method = _getter(nn.Module, "_apply")
own_modules = _getter(nn.Module(), "_modules")
module_hooks = _getter(nn.Module(), "_forward_pre_hooks", "_forward_hooks", "_backward_pre_hooks", "_backward_hooks")
forward_pre_hooks = _getter(nn.Module(), "_forward_pre_hooks")
forward_hooks = _getter(nn.Module(), "_forward_pre_hooks", "_forward_hooks")
#: The dicts with the hooks that run around the forward pass of every module.
global_forward_hooks = partial(
    _getter(nn.modules.module, "_global_forward_pre_hooks", "_global_forward_hooks"), nn.modules.module
)
_load_hooks = _getter(nn.Module(), "_load_state_dict_pre_hooks", "_load_state_dict_post_hooks")
non_persistent_buffers = _getter(nn.Module(), "_non_persistent_buffers_set")
#: The attributes that every module has.
MODULE_INTERNALS = frozenset(vars(nn.Module()))
#: The attribute in which the result of `torch.compile` has the original module.
COMPILED_MODULE = "_orig_mod"
#: The class of that result, by which checkpoints of version 0.5.0 and earlier name it.
COMPILED_CLASS = "OptimizedModule"
#: The attribute of a scheduler, and the key in its state, with the rates that it has set last.
SCHEDULED_RATES = "_last_lr"
#: The private entries in the state of every scheduler, of which none is a setting.
SCHEDULER_INTERNALS = frozenset({SCHEDULED_RATES, "_step_count", "_is_initial", "_get_lr_called_within_step"})
BATCH_NORMS = _find(
    "torch.nn.modules.batchnorm:_BatchNorm", (nn.BatchNorm1d, nn.BatchNorm2d, nn.BatchNorm3d, nn.SyncBatchNorm)
)
#: The layers that may keep running statistics.
NORMS = _find(
    "torch.nn.modules.batchnorm:_NormBase", (BATCH_NORMS, nn.InstanceNorm1d, nn.InstanceNorm2d, nn.InstanceNorm3d)
)

#: The modules whose frames lie between an operator's caller and a dispatch mode.
DISPATCH_MODULES = ("torch._compile", "torch._dynamo", "torch._ops")
#: The module that rebuilds the tensors of a file.
REBUILDING_MODULE = "torch._utils"

#: `nnlo.optim.spec` tries each kernel against the public `step()`, which it takes if they fail or differ.
fused_sgd = _find("torch:_fused_sgd_")
fused_adam = _find("torch:_fused_adam_")
fused_adamw = _find("torch:_fused_adamw_")

_LACKS_GRAPH_TABLES = torch.__version__ < "2.13"
_will_execute = _find("torch._C:_will_engine_execute_node")
_is_in_export = _find("torch.compiler:is_exporting", bool)
_collation = _find("torch.utils.data._utils.collate:")
_loader_worker = _find("torch.utils.data._utils.worker:")


def copy_all(targets: Sequence[Tensor], sources: Sequence[Tensor]) -> None:
    """Copy each source to its target, with one call for each type of target.

    Before pytorch#173531, CUDA's kernel writes all targets as if they had the type of the first.
    """
    dtypes = [target.dtype for target in targets]
    for dtype in set(dtypes):
        chosen = [other is dtype for other in dtypes]
        _copy_all(list(compress(targets, chosen)), list(compress(sources, chosen)))


def may_share_storage(tensor: Tensor) -> bool:
    """Whether another tensor may use the memory of `tensor`; True if torch does not tell."""
    storage = tensor.untyped_storage()
    try:
        return torch._C._storage_Use_Count(storage._cdata) > 2  # `tensor` and `storage` count too
    except AttributeError:
        return True


def find_iterator_factory(kind: Any) -> object:
    """The method by which `DataLoader.__iter__` makes its iterator, for this class of loader."""
    return kind._get_iterator


def forget_iterator(loader: Any) -> None:
    """Have a copy of a DataLoader start persistent processes of its own."""
    loader._iterator = None


_SMALLER_SCALARS = {
    torch.int64: torch.zeros((), dtype=torch.uint8, device="cpu"),
    torch.float64: torch.zeros((), dtype=torch.float16, device="cpu"),
}


def saved_argument(node: object, name: str) -> Any:
    """An argument that an autograd node has kept; None if torch does not tell, or if it `is_checkpointed`."""
    return None if is_checkpointed(node, name) else getattr(node, f"_saved_{name}", None)


def is_checkpointed(node: object, name: str) -> bool:
    """Whether an activation checkpoint would run again to give a node's argument. torch 2.6 does not tell."""
    raw = getattr(node, f"_raw_saved_{name}", None)
    if raw is None:
        return False
    hooks = (getattr(one, "unpack_hook", None) for one in (raw if isinstance(raw, tuple) else [raw]))
    return any(getattr(hook, "__module__", "") == "torch.utils.checkpoint" for hook in hooks)


def was_python_number(saved: Tensor) -> bool:
    """Whether an operand that an autograd node has kept was an int or a float, and no tensor.

    Only such an operand yields to a smaller dtype in type promotion.
    """
    smaller = _SMALLER_SCALARS.get(saved.dtype)
    return smaller is not None and torch.result_type(saved, smaller) == smaller.dtype


def is_packed(node: object, name: str) -> bool:
    """Whether a hook, as of a checkpoint, has to restore a tensor that a node has kept; True if torch does not tell."""
    return bool(getattr(getattr(node, f"_raw_saved_{name}", None), "unpack_hook", True))


def saved_integer(node: object, name: str) -> Any:
    """As `saved_argument`, for an integer or a tuple of them, which torch gives without their signs."""
    value = getattr(node, f"_saved_{name}", None)
    if isinstance(value, tuple):
        return tuple((item + 2**63) % 2**64 - 2**63 for item in value)
    return value and (value + 2**63) % 2**64 - 2**63


def read_output_shape(node: Any, output: int) -> tuple[int, ...]:
    """The shape of the output with this number of an autograd node; (-1,) for a nested tensor."""
    metadata = node._input_metadata[output]
    return (-1,) if metadata.is_nested_tensor else tuple(metadata.shape)


def list_arguments(operator: Any) -> list[tuple[str, bool]]:
    """The name of each argument of an operator in `torch.ops`, and whether it takes integers."""
    return [(argument.name, "int" in str(argument.type)) for argument in operator._schema.arguments]


def read_nll_divisor(node: Any) -> tuple[Tensor, Tensor]:
    """The divisor that the node of a cross entropy has kept, and the number of labels that it counts.

    For a node within an activation checkpoint, torch runs the checkpoint's code again.
    """
    divisor = _read(node, "_saved_total_weight")
    if not has_nll_weights(node):
        return divisor, divisor
    return divisor, (_read(node, "_saved_target") != saved_integer(node, "ignore_index")).sum()


def has_nll_weights(node: object) -> bool:
    return is_checkpointed(node, "weight") or saved_argument(node, "weight") is not None


def get_scale_tensor(scaler: object) -> Tensor | None:
    """The tensor by which a GradScaler multiplies a loss; None before its first use, or if torch does not tell."""
    return getattr(scaler, "_scale", None)


def pruned_name(method: Any) -> str:
    """The name of the attribute that a method of `torch.nn.utils.prune` computes, such as "weight"."""
    return str(_read(method, "_tensor_name"))


def list_load_functions(module: nn.Module) -> list[Any]:
    """The methods and hooks by which a module, without its submodules, loads a state_dict."""
    hooks = [getattr(hook, "hook", hook) for table in _load_hooks(module) for hook in table.values()]
    return [module.load_state_dict, _read(module, "_load_from_state_dict"), *hooks]


def get_metadata(state: Mapping[str, Any]) -> dict[str, Any]:
    """What is saved with a `state_dict` beside its entries, such as the versions of the modules."""
    return getattr(state, "_metadata", {})


def set_metadata(state: Mapping[str, Any], metadata: Mapping[str, Any]) -> None:
    """Set what `get_metadata` returns for an OrderedDict."""
    vars(state)["_metadata"] = metadata


def is_initialized(optimizer: Optimizer) -> bool:
    """Whether an optimizer has the tables of step hooks from `Optimizer.__init__`, which wrappers often leave out."""
    return hasattr(optimizer, "_optimizer_step_pre_hooks") or runs_step_hooks(optimizer)


def runs_step_hooks(optimizer: Optimizer) -> bool:
    """Whether `Optimizer.__init__` has made the step of the optimizer's class call the hooks."""
    return hasattr(type(optimizer).step, "hooked")


def list_step_hooks(optimizer: Optimizer) -> list[int]:
    """The ids of the hooks that run before and after an optimizer's step."""
    if not is_initialized(optimizer):
        return []
    return [*_read(optimizer, "_optimizer_step_pre_hooks"), *_read(optimizer, "_optimizer_step_post_hooks")]


def list_counting_schedulers(item: object) -> list[torch.optim.lr_scheduler.LRScheduler]:
    """The schedulers of torch whose `last_epoch` counts the steps of `item`. A `ChainedScheduler` has no count."""
    schedulers = torch.optim.lr_scheduler
    if isinstance(item, schedulers.ChainedScheduler):
        return [one for link in item._schedulers for one in list_counting_schedulers(link)]
    return [item] if isinstance(item, schedulers.LRScheduler) and hasattr(item, "last_epoch") else []


def mark_stepped(optimizer: Optimizer) -> None:
    """Keep schedulers from warning that the optimizer has taken no step."""
    vars(optimizer)["_opt_called"] = True


def has_scheduler(optimizer: Optimizer) -> bool:
    """Whether a scheduler of torch's, other than `ReduceLROnPlateau`, was made for the optimizer."""
    return hasattr(optimizer.step, "_wrapped_by_lr_sched")


def has_loaded_groups(optimizer: Optimizer) -> bool:
    """Whether the optimizer's parameter groups come from `load_state_dict`.

    torch's constructor puts a group's default settings after its "params", and `state_dict` puts them before.
    """
    keys = [key for key in optimizer.param_groups[0] if key == "params" or key in getattr(optimizer, "defaults", ())]
    return len(keys) > 2 and keys[-1] == "params"


def detach_schedulers(optimizer: Optimizer) -> None:
    """Remove the wrapper by which schedulers notice the optimizer's steps, unless it wraps another wrapper."""
    step = vars(optimizer).get("step")
    if hasattr(step, "_wrapped_by_lr_sched") and getattr(step, "__wrapped__", None) is type(optimizer).step:
        del vars(optimizer)["step"]


def collate(samples: list[Any], functions: Mapping[Any, Callable[..., Any]]) -> Any:
    """As torch's `default_collate`, with other `functions` for some types."""
    defaults = _read(_collation, "default_collate_fn_map")
    return _read(_collation, "collate")(samples, collate_fn_map={**defaults, **functions})


def set_worker_info(dataset: Any, number: int, count: int, seed: int) -> None:
    """Set what `torch.utils.data.get_worker_info()` returns in this process."""
    info = _read(_loader_worker, "WorkerInfo")(id=number, num_workers=count, seed=seed, dataset=dataset)
    _loader_worker._worker_info = info
    if torch.utils.data.get_worker_info() is not info:
        _refuse("_worker_info")


def is_lost_by_fork(device_module: object) -> bool:
    """Whether this process cannot use an accelerator, since it is a fork of a process that has used it."""
    return bool(getattr(device_module, "_is_in_bad_fork", bool)())


def list_groups() -> list[Any]:
    """All process groups of torch.distributed."""
    return list(_read(_find("torch.distributed.distributed_c10d:_world"), "pg_map"))


def list_group_backends() -> list[object]:
    """The backends of all process groups."""
    return [group._get_backend(device) for group in list_groups() for device in group._device_types]


def count_group_collectives(group: Any) -> int:
    """The collectives that this rank has begun on a group. Raises RuntimeError, unless its backend is gloo or NCCL."""
    return int(group._get_sequence_number_for_group())


def is_compiler_imported() -> bool:
    """Whether torch's compiler, which takes seconds to import, is in use."""
    return "torch._dynamo" in sys.modules


def allow_graph_trees() -> None:
    """Let this thread run what was compiled with CUDA graphs, as by the mode "reduce-overhead".

    Before torch 2.13, only the thread that has first compiled so gets the two tables in which torch keeps its graphs.
    """
    if _LACKS_GRAPH_TABLES and is_compiler_imported() and torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
        for name, table in (("tree_manager_containers", {}), ("tree_manager_locks", defaultdict(threading.Lock))):
            if not _read(torch._C, "_is_key_in_tls")(name):
                _read(torch._C, "_stash_obj_in_tls")(name, table)


def outside_compiler(function: Callable[_P, _R]) -> Callable[_P, _R]:
    """A decorator like `torch.compiler.disable`, which would import the compiler in every run."""
    disabled: Callable[_P, _R] | None = None

    @wraps(function)
    def call(*arguments: _P.args, **keywords: _P.kwargs) -> _R:
        nonlocal disabled
        if disabled is None and is_compiler_imported():
            disabled = torch.compiler.disable(function)  # type: ignore[no-untyped-call]
        return (disabled or function)(*arguments, **keywords)

    return call


def is_exporting() -> bool:
    """Whether torch records this code for a file, by `torch.export` or by a trace."""
    return bool(torch.jit.is_tracing() or _is_in_export())  # type: ignore[attr-defined,no-untyped-call]


def is_compiler_error(error: Exception) -> bool:
    """Whether `torch.compile` has raised an exception; False if torch does not tell."""
    return _find("torch._dynamo.exc:TorchDynamoException") in type(error).__mro__


@contextmanager
def skip_compiler_import() -> Iterator[None]:
    """Keep torch's optimizers from importing its compiler, which they do at first use only to be excluded from it.

    The import would add 2 s to the start of every rank, as measured on a Xeon at 2.0 GHz.
    """
    mark = "__dynamo_disable"  # where torch caches the version of a method that its compiler skips
    names = ("add_param_group", "state_dict", "load_state_dict")
    methods = [getattr(getattr(Optimizer, name), "__wrapped__", None) for name in names]
    unmarked = [method for method in methods if method is not None and not hasattr(method, mark)]
    for method in unmarked:
        setattr(method, mark, method)
    try:
        yield
    finally:
        for method in unmarked:
            vars(method).pop(mark, None)


def find_dispatch_mode() -> Any:
    """The class TorchDispatchMode, which torch documents, but keeps in a private module."""
    return _read(_find("torch.utils._python_dispatch:"), "TorchDispatchMode")


def find_eager_dispatch_mode() -> Any:
    """A TorchDispatchMode that torch leaves while it compiles, and that therefore need not import the compiler."""
    mode = find_dispatch_mode()
    if not hasattr(mode, "ignore_compile_internals"):
        return mode
    hooks = {"ignore_compile_internals": lambda _: True, "_should_skip_dynamo": lambda _: False}
    return type("EagerDispatchMode", (mode,), {name: classmethod(hook) for name, hook in hooks.items()})


def operator_schema(operator: Any) -> Any:
    """The name, arguments and results of an operator that a dispatch mode is given."""
    return _read(operator, "_schema")


def read_backward_pass() -> int:
    """The number of the backward pass that runs this code, which no other pass in this process has; -1 outside one."""
    return int(_read(torch._C, "_current_graph_task_id")())


def is_in_backward_pass() -> bool:
    """Whether autograd runs this code, as when activation checkpointing repeats a forward pass."""
    return read_backward_pass() != -1


def is_in_autograd_function() -> bool:
    """Whether the `forward` of an autograd function runs this code, as that of a reentrant checkpoint does."""
    return not (_read(torch._C, "_is_fwd_grad_enabled")() or torch.is_inference_mode_enabled())


def is_transformed(tensor: Tensor) -> bool:
    """Whether `tensor` is within a transform of `torch.func`, or has the tangent of a forward-mode derivative."""
    return is_in_func_transform(tensor) or unpack_dual(tensor).tangent is not None  # type: ignore[no-untyped-call]


def is_input_of_grad(node: Any) -> bool:
    """Whether `node` is that of a leaf among the inputs of the running `torch.autograd.grad`."""
    try:
        _will_execute(node)
    except RuntimeError:
        return True
    return False


def will_get_gradient(node: Any) -> bool:
    """Whether the running autograd call takes a gradient to `node`."""
    return is_input_of_grad(node) or bool(_will_execute(node))


def hook_gradient(node: Any, number: int, hook: Callable[[Tensor], None]) -> RemovableHandle:
    """As `register_hook` of the output `number` of `node`. Unlike a node's hook, it also runs for inputs of `grad`."""
    if hasattr(node, "variable"):
        handle: RemovableHandle = node.variable.register_hook(hook)
        return handle
    with torch.enable_grad():
        stand_in = torch.empty(number + 1, device="cpu", requires_grad=True).unbind()[number]
    handle = stand_in.register_hook(hook)  # type: ignore[no-untyped-call]
    _read(node, "_register_hook_dict")(stand_in)
    return handle


def script_graphs(module: Any) -> list[Any]:
    """The graphs of all methods of a TorchScript module and its submodules. A trace has one for each call."""
    return [part._c._get_method(name).graph for part in module.modules() for name in part._c._method_names()]

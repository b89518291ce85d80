"""Exports the trained model to formats that can be used without its source code: ONNX, TorchScript, torch.export.

The training samples are taken out of a traced model before torch saves it. torch stores the example inputs, every
buffer, and all the memory that a constant is a view of, which may be a whole dataset. A buffer may be a cache of the
last batch, so it is zeroed unless the graph reads it or the `state_dict` has it. ONNX needs none of this: it stores
only the elements that its graph reads.
"""

from __future__ import annotations

import importlib.util
import io
import logging
import shutil
import sys
import tempfile
import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, redirect_stderr, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO, TypeVar

import torch
from torch import Tensor, fx, nn

from nnlo.errors import OptionsError, describe_with_location
from nnlo.io_errors import fsync_path
from nnlo.logs import LOG, announce
from nnlo.model.inputs import name_arguments
from nnlo.model.inspect.batch_hooks import find_lightning_base
from nnlo.model.step.modes import eval_without_grad
from nnlo.options import split_words
from nnlo.registry import Registry
from nnlo.storage.io.atomic import atomic_write, merge_write_errors, remove_if_possible, try_write
from nnlo.storage.io.example_call import ExampleCall
from nnlo.tensors.default_device import redirect_default_device
from nnlo.tensors.module_state import read_state_dict
from nnlo.tensors.named import saved_name
from nnlo.tensors.placement import HOST, deep_copy, move_attributes
from nnlo.tensors.structure import list_arrays, list_held_tensors, map_tensors
from nnlo.torch_compat import script_graphs

T = TypeVar("T")
#: What a user can do if the model is traced with the wrong arguments.
INPUTS_ADVICE = "give the arguments of forward() as export_inputs (in a model file, get_model.export_inputs)"
#: The operators of `buffer.copy_(x)` and `buffer[...] = x`, which do not read the values of their first argument.
_WRITING_OPERATORS = ("copy_", "select", "slice")


@dataclass(frozen=True)
class ExportedInput:
    """An input of an exported model. `shape` has None for an axis of any size."""

    name: str
    dtype: str
    shape: tuple[int | None, ...]

    @classmethod
    def of(cls, name: str, dtype: object, shape: Iterable[object]) -> ExportedInput:
        """From a type of torch or numpy, and sizes that are numbers or an exporter's symbols."""
        sizes = tuple(size if isinstance(size, int) else None for size in shape)
        return cls(name, str(dtype).removeprefix("torch."), sizes)

    def __str__(self) -> str:
        sizes = ", ".join("batch" if size is None else str(size) for size in self.shape)
        return f"{self.name} of shape ({sizes}) and type {self.dtype}"


@dataclass(frozen=True)
class ExportFormat:
    """An export format: the ending of its file names, how to write it, and the packages it needs besides torch.

    `write(module, call, path)` gets the module in eval mode and its call, as `ExampleCall.bind` returns them. It
    asks the exporter for a batch of any size, and returns the inputs that the exported model has. It may put
    the weights into a second file, `data_path(path)`.
    """

    ending: str
    write: Callable[[nn.Module, ExampleCall, Path], list[ExportedInput]]
    packages: tuple[str, ...] = ()


def data_path(path: Path) -> Path:
    """The file to which `torch.onnx` writes weights of over 1.5 GiB, whatever its `external_data` says."""
    return Path(f"{path}.data")


def list_export_files(paths: Iterable[Path]) -> list[Path]:
    """The paths of exports, each followed by the file of its weights if it has one."""
    return [file for path in paths for file in (path, data_path(path)) if file == path or file.exists()]


def _write_onnx(module: nn.Module, call: ExampleCall, path: Path) -> list[ExportedInput]:
    sizes = call.describe_shapes()
    args = (*call.args, {}) if isinstance(call.args[-1], dict) else call.args  # it takes a last dict for the keywords
    program: Any = torch.onnx.export(
        module, args, path, dynamo=True, dynamic_shapes=sizes, external_data=False, verbose=False
    )
    return [ExportedInput.of(value.name, value.dtype.numpy(), value.shape) for value in program.model.graph.inputs]


def _export_program(module: nn.Module, call: ExampleCall) -> torch.export.ExportedProgram:
    return torch.export.export(module, call.args, dynamic_shapes=call.describe_shapes(), strict=False)


def _write_torch_export(module: nn.Module, call: ExampleCall, path: Path) -> list[ExportedInput]:
    program = _export_program(module, call)
    _clear_program(program)
    _write_buffered(path, lambda buffer: torch.export.save(program, buffer))
    names = program.graph_signature.user_inputs
    values = {node.name: node.meta["val"] for node in program.graph.nodes if node.name in names}
    return [ExportedInput.of(name, value.dtype, value.shape) for name, value in values.items()]


def _write_torchscript(module: nn.Module, call: ExampleCall, path: Path) -> list[ExportedInput]:
    # Tracing reads every property, and Lightning's `trainer` raises without this flag, as set by `to_torchscript`.
    for part in filter(find_lightning_base, module.modules()):
        vars(part)["_jit_is_scripting"] = True
    traced = torch.jit.trace(module, call.args)  # type: ignore[no-untyped-call]
    _clear_trace(traced, module)
    _write_buffered(path, lambda buffer: torch.jit.save(traced, buffer))
    # TorchScript stores no shapes, so these are the shapes that were traced.
    free_axes = call.batch_axes if _takes_other_batches(traced, call) else {}
    inputs = []
    for name, value in name_arguments(module, call.args, {}).items():
        for position, tensor in enumerate(list_held_tensors(value)):
            shape = [None if axis in free_axes.get(tensor, ()) else size for axis, size in enumerate(tensor.shape)]
            inputs.append(ExportedInput.of(name if tensor is value else f"{name}_{position}", tensor.dtype, shape))
    return inputs


def _takes_other_batches(traced: nn.Module, call: ExampleCall) -> bool:
    """Whether a trace works for twice the samples. Running it calls none of the model's Python code."""
    try:
        outputs = traced(*map_tensors(call.args, call.double))
    except Exception:  # whatever an operator raises, the export itself has succeeded
        return False
    shapes = [output.shape for output in list_arrays(outputs) if output.ndim]
    samples = call.batch_size or 0
    # A reshape to the traced number of rows need not fail. The batch may also be a middle axis, as in an RNN's state.
    has_traced_rows = [shape[:1] == (samples,) and 2 * samples not in shape[:-1] for shape in shapes]
    return not (shapes and all(has_traced_rows))


def _write_buffered(path: Path, save: Callable[[BinaryIO], None]) -> None:
    """Save to memory first and then write the file: a full disk then raises OSError, while torch would abort."""
    buffer = io.BytesIO()
    save(buffer)
    path.write_bytes(buffer.getbuffer())


FORMATS: Registry[ExportFormat] = Registry("export format")
FORMATS.register("onnx", ExportFormat("model.onnx", _write_onnx, ("onnx", "onnxscript")))
FORMATS.register("torchscript", ExportFormat("model.torchscript.pt", _write_torchscript))
FORMATS.register("torch-export", ExportFormat("model.pt2", _write_torch_export))


def resolve_export_formats(names: str | Sequence[str]) -> tuple[str, ...]:
    """The formats' canonical names, without duplicates. Raises OptionsError for one that cannot be written here."""
    names = split_words(names) if isinstance(names, str) else names
    try:
        canonical_names = tuple(dict.fromkeys(map(FORMATS.canonical, names)))
    except OptionsError as error:
        raise OptionsError(f"--export: {error}") from None
    for name in canonical_names:
        packages = FORMATS[name].packages
        if not all(importlib.util.find_spec(package) for package in packages):
            raise OptionsError(f"--export {name} needs {' and '.join(packages)}: pip install {' '.join(packages)}")
    if "torchscript" in canonical_names and not hasattr(torch.jit, "trace"):
        raise OptionsError(f"--export torchscript: torch {torch.__version__} has no TorchScript: use torch-export")
    return canonical_names


class ModelExporter:
    """Exports a model to the files of a run, says what each file takes, and warns if its batch size is fixed.

    Args:
        paths: The file of each format.
        call: The arguments to trace the model with.
        reading: How the inputs are read from the data files, for the end of the line on each file.
        verbose: Whether a script that has no log gets that line on stderr.
    """

    def __init__(self, paths: Mapping[str, Path], call: ExampleCall, reading: str = "", verbose: bool = False) -> None:
        self.paths = dict(paths)
        self._call = call
        self._reading = reading
        self._verbose = verbose
        self._warned_formats: set[str] = set()

    def check(self, module: nn.Module) -> None:
        """Try every format. Raises OptionsError if the model cannot be exported to one of them."""
        with tempfile.TemporaryDirectory(prefix="nnlo-export-") as temporary:
            for name, path in self.paths.items():
                self._warn_of_fixed_batch(name, self._write(name, module, Path(temporary) / path.name))

    def write(self, module: nn.Module) -> tuple[Path, ...]:
        """Write every file atomically, even if another one cannot be written. Raises WriteError."""
        if write_error := merge_write_errors(try_write(partial(self._replace, name, module)) for name in self.paths):
            raise write_error
        return tuple(list_export_files(self.paths.values()))

    def _replace(self, name: str, module: nn.Module) -> None:
        path = self.paths[name]
        # An export holds the name of the file of its weights, so both are written to a folder under their final names.
        with (
            atomic_write(path) as temporary,
            tempfile.TemporaryDirectory(prefix=temporary.name, dir=temporary.parent) as folder,
        ):
            written = Path(folder, path.name)
            inputs = self._write(name, module, written)
            written.replace(temporary)
            if has_data := data_path(written).exists():
                fsync_path(temporary)  # a full disk must show before the earlier export loses its weights
                with atomic_write(data_path(path)) as data:
                    shutil.move(data_path(written), data)
        if not has_data:
            remove_if_possible(data_path(path))  # the weights of the export that this one replaces
        self._warn_of_fixed_batch(name, inputs)
        line = f"the export {path.name} takes {', '.join(map(str, inputs))}"
        announce(f"{line}, {self._reading}" if self._reading else line, self._verbose)

    def _warn_of_fixed_batch(self, name: str, inputs: Sequence[ExportedInput]) -> None:
        if not any(None in value.shape for value in inputs) and name not in self._warned_formats:
            self._warned_formats.add(name)
            LOG.warning(
                "--export %s: the batch size is fixed, so the export takes only %d samples at a time: in forward(), "
                "write x.size(0) instead of len(x), and do not loop over the samples",
                name,
                self._call.batch_size,
            )

    def _write(self, name: str, module: nn.Module, path: Path) -> list[ExportedInput]:
        try:
            return self._trace(module, lambda traced, call: FORMATS[name].write(traced, call, path))
        except OSError:
            raise
        except Exception as error:
            fix = f"{INPUTS_ADVICE}, or drop --export"
            if name == "onnx":  # which translates the result of torch.export, and may lack an operator of it
                with suppress(Exception):
                    self._trace(module, _export_program)
                    fix = "torch can export it, so use torch-export in place of onnx"
            cause: BaseException = error
            while cause.__cause__ is not None:
                cause = cause.__cause__
            reason = describe_with_location(cause)
            raise OptionsError(f"--export {name}: the model cannot be exported ({reason}): {fix}") from error

    def _trace(self, module: nn.Module, export: Callable[[nn.Module, ExampleCall], T]) -> T:
        with _silence_exporters(), torch.random.fork_rng(devices=[]), redirect_default_device(HOST):
            clone = deep_copy(module).cpu()
            move_attributes(clone, HOST)
            for submodule in clone.modules():  # a view of a larger tensor would be saved with all of it
                for name, buffer in list(submodule.named_buffers(recurse=False, remove_duplicate=False)):
                    setattr(submodule, name, buffer.clone())
            with eval_without_grad(clone):
                return export(*self._call.bind(clone))


#: Loggers whose warnings are for developers of torch.
_NOISY_LOGGERS = ("torch.onnx", "torch.fx.experimental.symbolic_shapes")
#: Warnings about a model's inputs named after axes, outputs in a list, and the weights of recurrent layers.
_HARMLESS_WARNINGS = (
    "# The axis name",
    "Encountering a list at the output",
    r"The tensor attributes? self\..*_flat_weights",
)


@contextmanager
def _silence_exporters() -> Iterator[None]:
    """Silence the exporters' warnings for developers, but not the one that a trace may be wrong.

    If the export fails, what they have printed until then is dropped, too.
    """
    levels = {logger: logger.level for logger in map(logging.getLogger, _NOISY_LOGGERS)}
    for logger in levels:
        logger.setLevel(logging.ERROR)
    try:
        with redirect_stderr(io.StringIO()) as captured, warnings.catch_warnings():
            warnings.simplefilter("ignore", DeprecationWarning)
            warnings.simplefilter("ignore", FutureWarning)
            for harmless in _HARMLESS_WARNINGS:
                warnings.filterwarnings("ignore", harmless)
            yield
        sys.stderr.write(captured.getvalue())
    finally:
        for logger, level in levels.items():
            logger.setLevel(level)


def _clear_program(program: torch.export.ExportedProgram) -> None:
    """Remove the samples from a result of `torch.export.export`."""
    # torch checks the shapes of later inputs only if the program has example inputs.
    arguments, keywords = program.example_inputs
    program.example_inputs = map_tensors(arguments, torch.zeros_like), keywords
    buffers = program.graph_signature.inputs_to_buffers
    unread = {buffers[node.name] for node in program.graph.nodes if node.name in buffers and not _is_node_read(node)}
    for name, value in program.constants.items():  # including the buffers that are not persistent
        if isinstance(value, Tensor):
            program.constants[name] = torch.zeros_like(value) if name in unread else value.clone()


def _clear_trace(traced: nn.Module, module: nn.Module) -> None:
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

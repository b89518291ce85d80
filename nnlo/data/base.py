"""`Data`, the base class of all data sources, and helpers for its arrays."""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import chain, islice, starmap
from numbers import Number
from pathlib import Path
from typing import Any, Literal, TypeAlias, TypeVar

import numpy as np
import torch
from torch import Tensor

from nnlo.data.arrays.masks import fill_masked
from nnlo.data.arrays.named_inputs import list_inputs, name_inputs, require_same_keys
from nnlo.data.cache import CacheSettings
from nnlo.data.datasets.keys import SampleKeys
from nnlo.data.sample_weights import SampleWeights
from nnlo.data.schema import FileLayout, Schema, guard_file
from nnlo.errors import DataError, OptionsError, name_loaded_file
from nnlo.io_errors import report_io_error
from nnlo.logs import LOG
from nnlo.migrations.pickled_data import list_pickled_names
from nnlo.runtime.forks import EndForks, reset_in_children
from nnlo.tensors.structure import Inputs, count_samples, list_arrays

Array: TypeAlias = "np.ndarray[Any, Any]"
Arrays: TypeAlias = "Array | list[Array]"
#: The rows [start, stop) of a file.
Span: TypeAlias = "tuple[int, int]"
#: Seconds that a generator's samples may be counted before a warning explains the wait.
_COUNT_WARNING_SECONDS = 10.0
#: A number of samples, or "all" for the full batch.
BatchSize: TypeAlias = int | Literal["all"]
#: The samples of the full batch that are computed at once.
DEFAULT_MICRO_BATCH = 256
_Batch = TypeVar("_Batch")

_LOAD_LOCK = threading.RLock()
reset_in_children(_LOAD_LOCK._at_fork_reinit)  # type: ignore[attr-defined]


def count_at_once(batch: BatchSize, micro_batch: int | None = None) -> int:
    """The number of samples that are computed at once."""
    if batch == "all":
        return micro_batch or DEFAULT_MICRO_BATCH
    return batch if micro_batch is None else min(batch, micro_batch)


class Data:
    """Samples that are read from files or made by a generator of your own.

    Override `load_data(file) -> (x, y)`, and nnlo shards and shuffles the samples and batches them.
    Override `generate_data()` instead to make the batches yourself. If it reads `self.file_names`, each
    worker finds its own shard of the files there. If it reads no files, every worker runs the whole
    generator but trains only on its shard of the batches: batch k belongs to worker k mod `num_workers`.
    With `shards_itself = True` each worker trains on everything that its own copy yields. A run that
    resumes within an epoch runs the generator from the start of that epoch and skips the batches that
    were already trained on; with another number of workers, the epoch starts over. Its batches may have
    any structure. If it shuffles with the global generators of torch, numpy or Python, these are seeded for
    it in each epoch, alike on all workers that share its batches, whether it draws before, within or after its pass.
    Workers that see different orders all the same are refused, or warned if that shows only in training. If it has a
    method `set_epoch(epoch)`, the method is called before each epoch of training.

    Draw random numbers in `load_data` from numpy or from a random generator of your own, not from
    torch's global generator: `load_data` runs concurrently with training, which draws dropout masks from that
    generator. Files that fit into memory are read once, so `load_data` augments them once: augment in the model's
    `forward()` if each epoch should have samples of its own. nnlo never runs two calls of `load_data` at once in a
    process, so its reader need not be thread-safe.

    Arrays have the samples along axis 0; a model with several inputs or outputs takes lists of arrays.
    For sample weights, set `has_sample_weights = True`, and give `y` as the list `[labels, weights]`.
    Row i of `x` and row i of `y` are the same sample. The `x` of `load_data` may also be a dict of arrays, which
    reaches the model as that of a dataset does. All files need the same keys, in any order.

    Args:
        batch_size: The number of samples in the global batch, or in a named mode in a batch of one worker; "all"
            if each step is to take all samples.
        cache: A folder into which the listed files are copied before training, once on each host; the copies are
            deleted when the run ends. None for the environment's DATA_CACHE.
        copy_command: Copies one file there, for example "cp {} {}". None for the environment's DATA_COPY_COMMAND; if
            that variable is not set either, Python copies the files.

    Raises:
        OptionsError: If an argument is invalid.

    Example:
        >>> class Simulated(nnlo.Data):
        ...     def generate_data(self):
        ...         for _ in range(5):
        ...             x = torch.randn(self.batch_size, 8)
        ...             yield x, (x.sum(1) > 0).long()
        >>> nnlo.fit(torch.nn.Linear(8, 2), Simulated(32), epochs=1)["train_samples"]
        160
    """

    # Private names belong to the user's subclass. So the helpers of this class are functions, and its properties keep
    # their values under their own names.

    shards_itself = False
    #: Whether each step takes all samples; `batch_size` is then that of their micro-batches.
    is_full_batch = False
    #: Whether batches reach the model as they are; otherwise arrays become tensors, with floats of the model's type.
    keeps_types = False
    #: Whether such batches may hold `NumpyFloats`, which get the model's type all the same.
    marks_numpy_floats = False
    #: Whether torch's `default_collate` makes the batches, and whether `batch_size` is a guess from the first batch.
    stacks_samples = guesses_batch_size = False
    #: Whether that guess is left to the set-up of a training, which reads the first batch anyway. Until then, it is 1.
    awaits_batch_size = False
    #: Whether `y` is a list whose last element holds a weight for each sample: floats of shape (N,).
    has_sample_weights = False
    #: Puts them there, if `load_data` or `generate_data` does not.
    weight_source: SampleWeights | None = None
    #: Chooses the features and the labels, if batches have parts with names.
    sample_keys: SampleKeys | None = None
    #: The weights of the classes in the loss and the metrics: a number for each class, or "balanced".
    class_weights: Sequence[float] | Sequence[str] | None = None
    #: The value of labels that count in neither the loss nor the metrics.
    ignore_label: int | None = None
    #: Whether samples that cannot be read are left out, so that the others in the shuffle buffer can be used.
    skips = False
    #: Fillings of the shuffle buffer to read ahead, beyond the one in use; each of them takes up memory.
    preloading = 0
    #: What the files of the list have in common; set on a job's copy of this object once they have been inspected.
    schema: Schema | None = None
    #: Whether `file_names` have not been read since `set_file_names` has replaced other names.
    has_unread_names = False
    #: The keys of the inputs in the file that was loaded last, if they are a dict; see `list_input_keys`.
    loaded_keys: Sequence[str] = ()
    #: Is given each file that `inspect_file` loads, and its labels.
    label_observer: Callable[[str, Arrays], None] | None = None

    def __init__(self, batch_size: BatchSize, cache: str | Path | None = None, copy_command: str | None = None) -> None:
        self.is_full_batch = batch_size == "all"
        batch_size = count_at_once(batch_size)
        if not isinstance(batch_size, (int, np.integer)) or batch_size < 1:
            raise OptionsError(f"--batch must be at least 1, not {batch_size!r}")
        self.batch_size = int(batch_size)
        self.cached = CacheSettings.of(cache, copy_command)
        self.num_workers = 1
        # Whether a generator has used `file_names` or `worker`, which decides how its batches are sharded.
        self.reads_files = False
        self.reads_worker = False

    @property
    def requested_batch(self) -> BatchSize:
        """`batch_size` as it was given."""
        return "all" if self.is_full_batch else self.batch_size

    @property
    def worker(self) -> int:
        """The number of the worker that this rank is, from 0."""
        self.reads_worker = True
        number: int = vars(self).get("worker", 0)
        return number

    @worker.setter
    def worker(self, number: int) -> None:
        vars(self)["worker"] = number

    @property
    def file_names(self) -> list[str]:
        """The files that this rank reads."""
        if "file_names" not in vars(self):
            vars(self)["file_names"] = list_pickled_names(vars(self))
        self.reads_files = True
        self.has_unread_names = False
        names: list[str] = vars(self)["file_names"]
        return names

    @file_names.setter
    def file_names(self, names: Sequence[str]) -> None:
        vars(self)["file_names"] = list(names)

    def set_file_names(self, names: Sequence[str]) -> None:
        """Name the files to read. A list that is given to `MPIManager`, or by a flag, replaces them in a training."""
        earlier = vars(self).get("file_names")
        self.file_names = [name for name in names if name]
        # A constructor may name its files, and load them from its argument.
        if earlier and earlier != vars(self).get("file_names"):
            self.has_unread_names = True

    set_full_file_names = set_file_names

    def load_data(self, file: str) -> tuple[Arrays | Mapping[str, Array], Arrays]:
        """All samples of one file, as (x, y). `x` is an array, a list of arrays, or a dict of them by name."""
        raise OptionsError(f"{type(self).__name__} overrides neither load_data nor generate_data: define one of them")

    def count_data(self) -> int:
        """The number of samples in one pass of `generate_data`. Override it if counting is cheaper than reading.

        If the generator reads files, count the samples of `self.file_names`, which are this rank's share, not those
        of all files: nnlo adds up the counts of the workers.
        """
        if self.makes_batches:
            return count_epoch_samples(count_batch(x, y) for x, y in self.checked_batches())
        return sum(self.count_file(file) for file in self.file_names)

    def generate_data(self) -> Iterator[Any]:
        """Yield one epoch of batches, (x, y) or of any structure; by default the samples of `file_names`, in order."""
        rest: tuple[Arrays, Arrays] | None = None
        for file in self.file_names:
            loaded = _load_file(self, file)
            x, y = loaded if rest is None else (concatenate([rest[0], loaded[0]]), concatenate([rest[1], loaded[1]]))
            keys = list_input_keys(self)
            in_full_batches = count_rows(y) // self.batch_size * self.batch_size
            for start in range(0, in_full_batches, self.batch_size):
                stop = start + self.batch_size
                yield name_inputs(slice_rows(x, start, stop), keys), slice_rows(y, start, stop)
            rest = slice_rows(x, in_full_batches, count_rows(y)), slice_rows(y, in_full_batches, count_rows(y))
        if rest is not None and count_rows(rest[1]):
            yield name_inputs(rest[0], keys), rest[1]

    @property
    def makes_batches(self) -> bool:
        """Whether a subclass overrides `generate_data`, so that batches cannot be assigned to workers by number."""
        return type(self).generate_data is not Data.generate_data

    def checked_batches(self) -> Iterator[tuple[Any, Any]]:
        """One epoch of `generate_data`, as `split_batch` gives it. Raises DataError for an invalid batch."""

        def generate() -> Iterator[tuple[Any, Any]]:
            with report_io_error(name_generator(self)):
                yield from check_batches(self, self.generate_data())

        has_load_data = type(self).load_data is not Data.load_data  # which any step of the generator may call
        return _iterate_alone(generate()) if has_load_data else generate()

    def adopt_schema(self, schema: Schema | None) -> None:
        """Have the validation files, which this object reads, compared with the `schema` of the training files."""
        self.schema = schema

    def list_feature_members(self) -> list[str]:
        """The names of the arrays in `x`, if `x` is a list and the files, once inspected, have names for them."""
        return []

    @property
    def whole_files(self) -> bool:
        """Whether reading any part of a file means loading all of it."""
        return True

    @property
    def has_fixed_samples(self) -> bool:
        """Internal. Whether reading a sample of a file again is known to give the same, so that a copy may be kept."""
        return False

    def inspect_file(self, file: str) -> tuple[int, str]:
        """The number of samples in one file, and the form of one sample, which should be the same in all files."""
        x, y = _load_file_alone(self, file)
        if self.label_observer:
            self.label_observer(file, y)
        return count_rows(y), describe_form([*as_list(x), *as_list(y)])

    def chunk_rows(self, file: str) -> int:
        """The number of consecutive rows of a file that are stored together, and so are best read together."""
        return 1

    def count_file(self, file: str) -> int:
        """The number of samples in one file."""
        return self.inspect_file(file)[0]

    def describe_file(self, file: str) -> FileLayout:
        """What one file says about its samples beyond their form, such as the names of its arrays."""
        return FileLayout(input_keys=list(list_input_keys(self)))

    def read_rows(self, file: str, start: int, stop: int | None) -> tuple[Arrays, Arrays]:
        """Samples [start, stop) of one file."""
        x, y = _load_file_alone(self, file)
        return slice_rows(x, start, stop), slice_rows(y, start, stop)

    def read_spans(self, file: str, spans: Sequence[Span]) -> tuple[Arrays, Arrays]:
        """The samples of several spans of one file, concatenated."""
        if self.whole_files:
            x, y = _load_file_alone(self, file)
            x, y = (concatenate([slice_rows(side, *span) for span in spans]) for side in (x, y))
            return x, y
        pairs = [self.read_rows(file, *span) for span in spans]
        x = concatenate([features for features, _ in pairs])
        y = concatenate([labels for _, labels in pairs])
        return convert_samples(self.schema, file, x, y)

    def read_labels(self, file: str, spans: Sequence[Span]) -> Arrays:
        """The labels of several spans of one file, concatenated."""
        return self.read_spans(file, spans)[1]

    def fill_spans(self, file: str, spans: Sequence[Span], x: Arrays, y: Arrays) -> None:
        """Read several spans of one file into `x` and `y`, which have a row for each sample."""
        if self.whole_files and len(spans) > 1:
            for arrays, target in zip(self.read_spans(file, spans), (x, y), strict=True):
                copy_rows(file, arrays, target)
            return
        offset = 0
        for start, stop in spans:
            end = offset + stop - start
            for arrays, target in zip(self.read_rows(file, start, stop), (x, y), strict=True):
                copy_rows(file, arrays, slice_rows(target, offset, end))
            offset = end

    def close_files(self) -> None:
        """Close the files that this object and its copies keep open. This object opens them again when needed."""


def name_generator(data: Data) -> str:
    """What errors call the source of the batches of `data`."""
    return f"generate_data() of {type(data).__name__}"


def check_batches(data: Data, batches: Any) -> Iterator[tuple[Any, Any]]:
    """The chosen parts of batches that `data` has made, as `split_batch` gives them. Raises DataError."""
    source = name_generator(data)
    if not isinstance(batches, Iterable):
        raise DataError(f"{source} returns {type(batches).__name__}: it must yield (x, y) batches")
    if data.sample_keys and data.makes_batches:
        batches = map(data.sample_keys.select, batches)
    if data.weight_source and data.makes_batches:
        batches = map(data.weight_source.attach, batches)
    for batch in batches:
        x, y = split_batch(batch)
        if y is None and not data.keeps_types and _is_named_pair(batch):
            x, y = batch
        if y is None and (data.has_sample_weights or not (data.keeps_types or hasattr(x, "to") or list_arrays(x))):
            x, y = check_pair(source, batch)
        check_weights(data, source, y)
        yield x, y


def list_input_keys(data: Data) -> Sequence[str]:
    """The keys with which `name_inputs` turns the `x` that `data` reads into the dict of `load_data`; else empty.

    Their order is that of the first file, since a model may go through the values of the dict.
    """
    return data.schema.layout.input_keys if data.schema else data.loaded_keys


def _load_file_alone(data: Data, file: str) -> tuple[Arrays, Arrays]:
    """As `_load_file`, while no other thread loads a file."""
    with _loading_alone():
        return _load_file(data, file)


def _load_file(data: Data, file: str) -> tuple[Arrays, Arrays]:
    """What `load_data` returns, checked and with a list in place of a dict of inputs. Raises DataError."""
    with guard_file(data.schema, file), report_io_error(file):
        try:
            returned = data.load_data(file)
        except Exception as error:
            name_loaded_file(error, file)
            raise
    loaded, keys = list_inputs(file, returned)
    x, y = check_pair(file, data.weight_source.attach(loaded) if data.weight_source else loaded)
    if data.schema and count_rows(y):
        require_same_keys(file, keys, data.schema.file, data.schema.layout.input_keys)
    elif set(keys) != set(data.loaded_keys):
        data.loaded_keys = keys
    check_weights(data, file, y)
    return convert_samples(data.schema, file, fill_masked(x), fill_masked(y, data.ignore_label))


def check_weights(data: Data, source: str, y: Arrays, spans: Sequence[Span] | None = None) -> None:
    """Raises DataError unless `y`, the rows `spans` of a file, ends with valid weights if it should."""
    if not data.has_sample_weights:
        return
    weights = np.asarray(as_list(y)[-1])
    if len(as_list(y)) < 2 or weights.ndim != 1 or weights.dtype.kind != "f":
        raise DataError(f"{source}: with sample weights, y must be a list of labels and then floats of shape (N,)")
    valid = np.abs(weights) <= np.finfo(np.float32).max
    if not valid.all():
        first_bad = int(valid.argmin())
        row = next(islice(chain.from_iterable(starmap(range, spans)), first_bad, None)) if spans else first_bad
        fix = "weights must be finite in float32: correct it (--sample-weights-name)"
        raise DataError(f"{source}: the weight in row {row} is {weights[first_bad]:g}: {fix}")


def convert_samples(schema: Schema | None, file: str, x: Arrays, y: Arrays) -> tuple[Arrays, Arrays]:
    """The samples in the types that all files share. Raises DataError if that would change a number."""
    types = schema.types if schema else []
    inputs = len(as_list(x))
    if len(types) != inputs + len(as_list(y)):
        return x, y
    return convert_types(file, x, types[:inputs]), convert_types(file, y, types[inputs:])


def count_epoch_samples(sizes: Iterable[int]) -> int:
    """The sum of the sizes of a generator's batches; warns if that takes long."""
    samples = 0
    warn_at = time.monotonic() + _COUNT_WARNING_SECONDS
    for size in sizes:
        samples += size
        if time.monotonic() > warn_at:
            warn_at = math.inf
            LOG.warning(
                "counting the samples of generate_data() takes long, %d so far: it must return after one epoch; "
                "with a count_data(), they need not be counted",
                samples,
            )
    return samples


def is_pair(batch: Any) -> bool:
    """Whether a batch is (x, y): two arrays or lists of arrays, all of the same length."""
    if type(batch) not in (tuple, list) or len(batch) != 2:
        return False
    sides = [side if type(side) in (tuple, list, Inputs) else [side] for side in batch]
    lengths = {_count_array_rows(array) for side in sides for array in side}
    return all(sides) and len(lengths) == 1 and None not in lengths


def _is_named_pair(batch: Any) -> bool:
    """Whether a batch is a pair if named tuples are taken for plain ones."""
    return (isinstance(batch, tuple) or type(batch) is list) and is_pair([as_list(side) for side in batch])


def _count_array_rows(array: Any) -> int | None:
    """The length of an array, or of a list of numbers that stands for one; None for anything else."""
    if type(array) in (tuple, list, range):
        is_numeric = all(isinstance(item, Number) or _count_array_rows(item) is not None for item in array)
        has_tensors = any(isinstance(item, Tensor) for item in array)
        return len(array) if is_numeric and not has_tensors else None
    return len(array) if len(getattr(array, "shape", ())) and hasattr(array, "__array__") else None


def split_batch(batch: Any) -> tuple[Any, Any]:
    """(x, y) of a pair; (batch, None) of any other batch."""
    return (batch[0], batch[1]) if is_pair(batch) else (batch, None)


def make_empty_labels(samples: int) -> Array:
    """Labels without columns, with which the samples of unlabelled files are read and shuffled like any others."""
    return np.empty((samples, 0), np.bool_)


def are_empty_labels(y: Any) -> bool:
    """Whether these are rows of `make_empty_labels`."""
    return getattr(y, "shape", ())[1:] == (0,) and torch.as_tensor(y, device="cpu").dtype is torch.bool


def count_batch(x: Any, y: Arrays | None) -> int:
    """The number of samples in what `split_batch` returns."""
    return count_samples(x) if y is None else count_rows(y)


def convert_types(file: str, arrays: Arrays, types: Sequence[np.dtype[Any]]) -> Arrays:
    """Integers in these types; floats are left for the model's type. Raises DataError if a number would change."""
    converted = as_list(arrays)
    for i, (array, dtype) in enumerate(zip(map(np.asarray, as_list(arrays)), types, strict=False)):
        if array.dtype.kind in "biu" and array.dtype.name != dtype.name:
            converted[i] = array.astype(dtype)
            with np.errstate(invalid="ignore"):
                changed = (converted[i].astype(array.dtype) != array) | ((converted[i] < 0) != (array < 0))
            if changed.any():
                raise DataError(
                    f"{file}: the {array.dtype.name} {array[changed][0]} does not fit into {dtype.name}, in which the "
                    "numbers of these files are read: store them in that type"
                )
    return converted if isinstance(arrays, (list, tuple)) else converted[0]


def as_list(arrays: Arrays) -> list[Array]:
    """The arrays of a list, or a single array in a list."""
    return list(arrays) if isinstance(arrays, (list, tuple)) else [arrays]


def count_rows(arrays: Arrays) -> int:
    """The number of samples."""
    return len(as_list(arrays)[0])


def slice_rows(arrays: Arrays, start: int, stop: int | None) -> Arrays:
    """The samples [start, stop)."""
    return [a[start:stop] for a in arrays] if isinstance(arrays, (list, tuple)) else arrays[start:stop]


def concatenate(parts: Sequence[Arrays]) -> Arrays:
    """The samples of all parts, concatenated."""
    if len(parts) == 1:
        return parts[0]
    if isinstance(parts[0], (list, tuple)):
        return [np.concatenate(arrays) for arrays in zip(*parts, strict=True)]
    return np.concatenate(parts)


def copy_rows(name: str, arrays: Arrays, destination: Arrays) -> None:
    """Copy `arrays` to `destination`. Raises DataError, naming `name`, if their shapes differ."""
    sources = [np.asarray(a) for a in as_list(arrays)]
    targets = as_list(destination)
    if describe_form(sources) == describe_form(targets) and count_rows(sources) != count_rows(targets):
        counts = f"{count_rows(sources)} samples where there were {count_rows(targets)}"
        raise DataError(f"{name}: {counts}: it has changed, or another host has another copy of it")
    if [a.shape for a in sources] != [a.shape for a in targets]:
        raise DataError(
            f"{name}: samples of form {describe_form(sources)}, where other files have {describe_form(targets)}"
        )
    for source, target in zip(sources, targets, strict=True):
        np.copyto(target, source, casting="unsafe")


def describe_form(arrays: Sequence[Any]) -> str:
    """Dtype and shape of one sample, as text; every float type is "float", since it is cast to the model's."""
    forms = []
    for array in map(np.asarray, arrays):
        kind = "float" if array.dtype.kind == "f" else array.dtype.newbyteorder("=").name
        forms.append(f"{kind} ({', '.join(map(str, array.shape[1:]))})")
    return ", ".join(forms)


def check_pair(source: str, batch: Any) -> tuple[Arrays, Arrays]:
    """`batch` as (x, y). Raises DataError unless it is a pair of arrays with equal numbers of samples."""
    if not isinstance(batch, (tuple, list)) or len(batch) != 2:
        raise DataError(f"{source}: gives {type(batch).__name__} instead of a pair (x, y)")
    x, y = batch
    arrays = [*as_list(x), *as_list(y)]
    if not as_list(x) or not as_list(y) or any(np.ndim(a) == 0 for a in arrays):
        raise DataError(f"{source}: x and y must be arrays with the samples along axis 0, or lists of such arrays")
    lengths = {len(a) for a in arrays}
    if len(lengths) > 1:
        raise DataError(f"{source}: features and labels have different lengths: {', '.join(map(str, sorted(lengths)))}")
    return x, y


@contextmanager
def _loading_alone() -> Iterator[None]:
    """A context for code that may call `load_data`. It waits until no other thread is in such a context.

    Readers such as netCDF4 crash if two threads use them at once, and the training reads ahead in one thread while a
    validation reads in another. All `Data` objects of a process share the lock, as they share these libraries.

    nnlo holds the lock where it asks a `Data` for a file or a batch. `load_data` and `generate_data` do not take it
    themselves, so a subclass may call these methods of its base class or of another object, also in its own threads.
    """
    with _LOAD_LOCK, EndForks():
        yield


def _iterate_alone(batches: Iterator[_Batch]) -> Iterator[_Batch]:
    """Take each batch within `_loading_alone`. Other threads may load between two batches."""
    while True:
        with _loading_alone():
            taken = list(islice(batches, 1))
        if not taken:
            return
        yield taken.pop()

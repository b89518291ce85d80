"""The interface of codecs: they turn a flat vector into bytes, whose number is known in advance.

    codec = CodecSpec.of("topk:ratio=0.01").build(layout)
    memory = torch.zeros(codec.nbytes, dtype=torch.uint8)
    codec.encode(vector, memory, state)
    codec.decode(memory, out)

A codec knows the layout, so it can work tensor by tensor; its state is a dictionary of tensors and numbers.
Vector, memory and state are on one device, of any kind, and the bytes mean the same on all. Nothing is read from an
accelerator. `cut` is for host memory.
"""

from __future__ import annotations

import dataclasses
from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from enum import Enum
from typing import Any, ClassVar, Generic, TypeAlias, TypeVar

import torch
from torch import Tensor

from nnlo.errors import OptionsError
from nnlo.options import Options, flag_of, parse_params
from nnlo.registry import Registry
from nnlo.tensors.flat import Layout
from nnlo.tensors.placement import HOST
from nnlo.tensors.slices import LayoutSlice

State: TypeAlias = "dict[str, Any]"
SettingsT = TypeVar("SettingsT", bound=Options)


class Scope(Enum):
    """What the encoding of an element depends on; slices that keep that together are encoded as within the whole."""

    ELEMENT = "element"
    TENSOR = "tensor"
    VECTOR = "vector"


class Codec(ABC, Generic[SettingsT]):
    """Encodes vectors of shape (layout.numel,) and type layout.dtype as exactly `nbytes` bytes, and decodes them.

    Attributes:
        Settings: the class of its settings.
        needs_feedback: whether error feedback is used unless the user says otherwise.
        feedback_rate: the share of all that was left out which error feedback adds to the next vector.
        is_cast: whether it only converts each element to another type, so that parts can be encoded at any time.
        types: the types of vectors that it accepts.
        scope: what the encoding of an element depends on.
        nbytes: the size of an encoded vector.
    """

    Settings: ClassVar[type[Options]] = Options
    needs_feedback: ClassVar[bool] = True
    feedback_rate: ClassVar[float] = 1.0
    is_cast: ClassVar[bool] = False
    types: ClassVar[tuple[torch.dtype, ...]] = (torch.float32, torch.float64)
    scope: ClassVar[Scope] = Scope.VECTOR
    nbytes: int

    def __init__(self, settings: SettingsT, layout: Layout) -> None:
        """Raises OptionsError for settings that do not go with the layout."""
        if layout.dtype not in self.types:
            raise OptionsError(f"weights of {layout.dtype} cannot be compressed: build the model in float32 or float64")
        self.settings = settings
        self.layout = layout

    def init(self, seed: int, feedback: bool = False) -> State:
        """The initial state of one sender; `seed` is for the sender's own random stream.

        feedback: the encoding error is added to the next vector, so it must be smaller than the vector itself.
        """
        return {}

    @abstractmethod
    def encode(self, vector: Tensor, memory: Tensor, state: State) -> None:
        """Encode `vector`, finite and left unchanged, into `memory`, uint8 of shape (nbytes,) aligned to 8 bytes."""

    def room(self, device: torch.device = HOST) -> Tensor:
        """Allocate memory for a decoded vector, shape (n,), of the type that suits it best."""
        return torch.empty(self.layout.numel, dtype=self.layout.dtype, device=device)

    @abstractmethod
    def decode(self, memory: Tensor, out: Tensor) -> None:
        """Decode `memory` into `out`, shape (n,), of the type of the layout or of `room`."""

    def add_decoded(self, memory: Tensor, out: Tensor, factor: float) -> None:
        """Add `factor` times the vector that `memory` encodes to `out`, shape (n,), of the type of the layout."""
        decoded = torch.empty_like(out)
        self.decode(memory, decoded)
        out.add_(decoded, alpha=factor)


class Identity(Codec[Options]):
    """The bytes of the vector as they are, for updates that are gathered without compression."""

    needs_feedback = False
    types = (torch.float16, torch.bfloat16, torch.float32, torch.float64)

    def __init__(self, layout: Layout) -> None:
        super().__init__(Options(), layout)
        self.nbytes = layout.numel * layout.dtype.itemsize

    def encode(self, vector: Tensor, memory: Tensor, state: State) -> None:
        memory.view(self.layout.dtype).copy_(vector)

    def decode(self, memory: Tensor, out: Tensor) -> None:
        out.copy_(memory.view(self.layout.dtype))


class SliceableCodec(Codec[SettingsT]):
    """A codec whose encoded vectors can be cut into slices, each of which decodes to its elements of the whole.

    It also works with the layout of a slice, and with memory that is aligned only to the size of the layout's type.

    Attributes:
        tensor_cost: what each tensor adds to an encoded vector, as a number of encoded elements.
    """

    tensor_cost = 0

    def for_means(self) -> SliceableCodec[Any]:
        """The codec for the mean of several decoded vectors."""
        return self

    @abstractmethod
    def cut(self, memory: Tensor, part: LayoutSlice, out: Tensor) -> int:
        """Copy a slice of the encoded vector in `memory` to the start of `out`; returns its size in bytes."""

    def as_slice_of(self, whole: Layout) -> Codec[Any]:
        """For a codec with the layout of a slice: the one that decodes what is `cut` from a vector of `whole`."""
        return self


class Reduction(Codec[SettingsT]):
    """A codec whose compressed form can be summed in transit, so that collectives compress the sum itself."""

    @abstractmethod
    def reduce(self, vector: Tensor, own: Tensor | None, state: State) -> Iterator[Tensor]:
        """Overwrite `vector` with the compressed sum of all ranks' vectors, and `own` with this rank's part of it.

        The caller has to sum each tensor that is yielded over all ranks, in place, before it asks for the next tensor.
        Together they take `nbytes` bytes. The parts of all ranks add up to the sum.
        """


#: The codecs by name.
CODECS: Registry[type[Codec[Any]]] = Registry("codec")


@dataclass(frozen=True)
class CodecSpec:
    """The name and settings of a codec, checked; `flag` is the option that selected it."""

    name: str
    settings: Options
    flag: str = "--compress"

    @classmethod
    def of(cls, text: str, flag: str = "--compress") -> CodecSpec | None:
        """Parse the value of the flag, such as "topk:ratio=0.01"; None for "none". Raises OptionsError."""
        name, _, params = text.partition(":")
        if name == "none":
            if params:
                raise OptionsError(f"{flag} {text}: none has no setting: drop '{params}'")
            return None
        try:
            name = CODECS.canonical(name)
        except OptionsError as error:
            raise OptionsError(f"{flag}: {error}, or none") from None
        try:
            return cls(name, parse_settings(CODECS[name].Settings, parse_params(params)), flag)
        except OptionsError as error:
            raise OptionsError(f"{flag} {text}: {error}") from None

    def build(self, layout: Layout) -> Codec[Any]:
        """The codec for a layout. Raises OptionsError for settings that do not suit it."""
        try:
            return CODECS[self.name](self.settings, layout)
        except OptionsError as error:
            raise OptionsError(f"{self.flag} {self.name}: {error}") from None

    @property
    def needs_feedback(self) -> bool:
        return CODECS[self.name].needs_feedback

    @property
    def is_cast(self) -> bool:
        return CODECS[self.name].is_cast

    @property
    def reduces(self) -> bool:
        """Whether the codec works only with collectives, which sum updates in transit."""
        return issubclass(CODECS[self.name], Reduction)


def parse_settings(section: type[Options], params: Mapping[str, Any]) -> Options:
    """The settings of a codec. Raises OptionsError, with the names as in `params` rather than as flags."""
    known = [field.name for field in dataclasses.fields(section)]
    if unknown := sorted(set(params) - set(known)):
        raise OptionsError(f"no setting '{unknown[0]}': it has {', '.join(known) or 'none'}")
    try:
        return section(**params)
    except OptionsError as error:
        text = str(error)
        for name in known:
            text = text.replace(flag_of(name), name)
        raise OptionsError(text) from None

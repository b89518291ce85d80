"""The options of modes whose updates can be compressed."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from nnlo.compress.base import CODECS, CodecSpec
from nnlo.errors import OptionsError
from nnlo.options import Options, option


@dataclass(frozen=True, kw_only=True)
class CompressOptions(Options):
    """Compression (--mode allreduce, choco, downpour, easgd, local)."""

    reduces: ClassVar[bool] = False  # whether updates are summed in transit

    compress: str = option(
        "none",
        help=f"how to compress updates: none, {', '.join(CODECS)}, with settings as in topk:ratio=0.01",
        metavar="CODEC",
    )
    error_feedback: bool | None = option(
        None, help="add what compression leaves out of one update to the next (default for codecs that need it)"
    )

    def check(self) -> None:
        super().check()
        codec = self.codec
        if not self.reduces:
            check_not_summed(codec)

    @property
    def codec(self) -> CodecSpec | None:
        return CodecSpec.of(self.compress)

    @property
    def feedback(self) -> bool:
        spec = self.codec
        return spec is not None and (spec.needs_feedback if self.error_feedback is None else self.error_feedback)


def check_not_summed(spec: CodecSpec | None) -> None:
    """Raises OptionsError for a codec that needs its vectors to be summed in transit."""
    if spec is not None and spec.reduces:
        raise OptionsError(
            f"{spec.flag} {spec.name}: its updates are summed in transit, as with --mode allreduce: "
            "choose another codec"
        )

"""Up to version 0.9.0, files were validated in larger batches than the user had asked for.

A summed or a contrastive loss depends on that size, so a resumed run or search keeps it.
"""

#: Smaller batches were enlarged to this many samples, as far as they fitted into this many bytes.
_SAMPLES = 256
_BYTES = 1 << 20


def enlarge_val_batch(batch: int, bytes_per_sample: int) -> int:
    """The size that a validation batch had in those releases."""
    return max(batch, min(_SAMPLES, _BYTES // max(1, bytes_per_sample)))

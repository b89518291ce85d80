"""Options whose names a released program may have given to parameters of its own, such as those of a custom mode."""

NEWER_OPTIONS = (
    "share_validation",
    "val_batch",
    "warmup_steps",
    "validation_freq",
    "min_delta",
    "shuffle_shards",
    "drop_last",
    "cycle_data",
    "read_threads",
)

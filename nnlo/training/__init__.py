"""The description of a training: its options, job, algorithm, callbacks, stopping rules and history."""

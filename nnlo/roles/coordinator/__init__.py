"""What rank 0 does in every exchange pattern: accounting, failure detection, and starting validations and checkpoints.

Schedulers and callbacks run on rank 0 alone, where an `IdleOptimizer` holds the settings that they may change. The
`TrainingController` turns what they change into a `Control`, which a worker receives with its next reply. `World.run`
and every hook run `inside_job`, where a public call without `comm` stays in its process. `model/inspect/walker.py`
walks the user's objects to find a callback's changes, for the reset between trials and for shared validation. The name
of a package, never the place of its files, decides whether it is a library.
"""

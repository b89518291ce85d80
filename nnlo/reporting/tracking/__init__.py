"""Records runs in MLflow and Weights & Biases, from a process of its own.

`--track` runs each tracker in a process of its own (`reporting/tracking/sender.py`), so that it cannot hold up the
training. Its messages stay in a folder (`reporting/tracking/outbox.py`) until they are delivered. Only the curves for a
script's own W&B run wait in the job (`HeldCurves`). A job calls a tracker's library, or TensorBoard's, only within a
`TrackerGuard` (`reporting/tracking/guard.py`), which turns failures into one warning.
"""

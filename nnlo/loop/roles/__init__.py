"""Adapts the worker and coordinator roles to a custom loop: they pause for the script, and follow its epochs.

In a custom loop with NCCL, the GPU's stream waits for the sums, and the host goes on to the next fetch. Three things
allow that:

- The hosts tell each other by MPI which parameters have a gradient, instead of reading the marks from the GPU.
- The end of a round only starts the download of its loss. `StepRendezvous.read_postponed` waits for it in the next
  batch's first collective call.
- `DeviceTimer` (`loop/roles/engine.py`) records events around a round, and around each wait for other workers. By
  these, automatic shares and the watchdog tell a slow GPU from a waiting one.
"""

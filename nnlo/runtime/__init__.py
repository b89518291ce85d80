"""The process and the operating system: launchers, memory, threads.

The watchdog is a thread. In a custom loop, `loop/roles/step_rendezvous.py` ends a deadlock, in which all workers wait
within a step. For code that hangs with the GIL, each rank also has a small process (`runtime/alarm.py`), which ends
with the training or search. `nnlo supervise` and its job talk only through the checkpoint folder
(`runtime/supervision.py`, `runtime/status.py`). On each host, a background thread of one rank polls that folder. A
`HostLease` chooses the rank, and passes to another rank if the first dies or hangs.

A call of nnlo undoes its changes to the process (`runtime/scoped.py`). Those that stay are listed under "What nnlo
changes in a process" in `docs/reference/jobs.md`.
"""

"""The process and the operating system: launchers, memory, threads.

The watchdog is a thread. In a custom loop, `loop/roles/deadlock.py` ends a deadlock, in which all workers wait within a
step. For code that hangs with the GIL, each rank also has a small process (`runtime/alarm.py`), which ends with the
training or search. `nnlo supervise` and its job talk only through the checkpoint folder (`runtime/supervision.py`,
`runtime/status.py`). On each host, a background thread of one rank polls that folder. A `HostLease`
(`runtime/host_lease.py`) chooses the rank, and passes to another if it dies or hangs.

A call of nnlo undoes its changes to the process. What stays is MPI, the clock's thread, the handlers for forks and for
the exit, `sys.excepthook`, which gives a job its exit code, and the thresholds of malloc, which glibc cannot reset.
After a preemption, its signals keep a handler that ignores their late copies for 5 s (`training/signals.py`). `import
nnlo` also leaves variables in the environment: `KERAS_BACKEND=torch`, and for some scripts the address and the port of
torch's group. Under a launcher, the start of MPI leaves `NNLO_RANK_PROCESS=` with the rank's process id, so that a
child process does not take itself for a rank, unless it inherits the launcher's world size. In a script, `import nnlo`
replaces `sys.exit` by a function that remembers the exit code (`runtime/forks.py`), since Python does not tell it to
exit handlers. `HYDRA_FULL_ERROR=1` comes with `sys.excepthook`. On several ranks, a finished loop also keeps its
transport, for `run.mean` and the like. Below MPI's thread level `multiple`, autograd stays on the script's thread for
as long as a loop keeps its transport (`loop/driver.py`).
"""

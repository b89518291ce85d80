"""`nnlo check`: runs a script in one process and on all ranks of the job, and compares the gradients.

`nnlo check` runs a script in a dispatch mode (`check/mode.py`), first in a fork of rank 0 and then on all ranks
(`check/job.py`), which know the draws of that fork (`check/draws.py`). `check/causes.py` finds where a difference
begins. If the batches differ, a further run calls the dataset and `collate_fn` twice for each input
(`Rereader`), which shows cursors and generators. `check/constants.py` compares the values that the step can
reach. Other packages know only the hooks of `observer.py`.
"""

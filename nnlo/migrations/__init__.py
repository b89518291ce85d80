"""Converts the files of earlier releases as they are read. The rest of nnlo knows only today's forms.

Most of a checkpoint is converted at once (`master_state.py`, `loop_state.py`). A part that depends on the model, on the
schedulers or on the length of a pass is converted by one call when that part is loaded.

Only the functions that read a stored file may use this package: `tests/unit/test_layers.py` lists them.
docs/reference/files.md tells users what an old file lacks.
"""

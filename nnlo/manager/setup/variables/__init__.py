"""Makes the list of the variables that a step changes; see `model/inspect/step_state.py`.

A program whose probe has changed no variable costs no further pass. Otherwise:

1. `sorting.py` runs a few passes on a few samples, and sees how each variable changes.
2. `readers.py` changes the variables, and sees whether a loss, a gradient or an output changes with them.
3. `counters.py` sees which counters the code compares, since a warm-up may hide all else until it is over.
4. `plan.py` decides from that which attributes rank 0 follows, and whether batches can be divided.
5. `late.py` repeats step 2 during the training, for the attributes that nothing has read.
"""

"""Steps of the set-up, in which each rank gets its model and its data, tries them, and agrees with the others.

A rank trains the user's own model object; only virtual ranks copy it. Its parameters become views of flat vectors, and
`BorrowedModel` gives them their own memory back when the run ends or fails. If two roles of one process need the model,
a `ModelTurn` swaps their weights. Only `tensors/module_state.py` calls a model's `state_dict` and `load_state_dict`:
for files of weights, for entries that are no parameters or buffers, and to run load hooks (`tensors/loading/hooks.py`).
Stored names have no parts of `torch.compile`.

A script's optimizer and scheduler objects become a function that copies them (`optim/instances.py`), and get the
trained state at the end (`manager/setup/instances.py`). That state, like a checkpoint, is loaded in place, also into
inner optimizers (`optim/saved_state.py`) and nested schedulers (`storage/checkpoint/schedulers.py`). A Lightning
module has a `TrainerStandIn` during the run (`manager/setup/lightning.py`).

A worker's probe and its trials of the loss return to one copy of the model (`SavedState` in `model/inspect/state.py`),
and of the variables that its code reads (`manager/setup/reachable.py`). If one of these could not be restored, nnlo
does not try the loss, and warns. No backward pass runs in eval mode, which cuDNN's recurrent layers refuse
(`model/inspect/trial_modes.py`). In every step, workers check the divisors of the cross entropies in a model's own loss
(`model/global_batch/divisors.py`). The probe's call of a loss function also shows which label its cross entropies
ignore. Gathered parts of unequal length are padded with that label (`model/global_batch/token_padding.py`). The probe
also shows the metrics that label, and by its shapes which axis has the classes (`model/scores/tokens.py`).
"""

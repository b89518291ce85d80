"""Steps of the set-up, in which each rank gets its model and its data, tries them, and agrees with the others.

A rank trains the user's own model object; only virtual ranks copy it. Its parameters become views of flat vectors, and
`BorrowedModel` gives them their own memory back when the run ends or fails. If two roles of one process need the model,
a `ModelTurn` swaps their weights. Only `tensors/module_state.py` calls a model's `state_dict` and `load_state_dict`:
for files of weights, for entries that are no parameters or buffers, and to run load hooks (`tensors/loading/hooks.py`).
Stored names have no parts of `torch.compile`. Loss modules that hold tensors are lent with the model
(`manager/setup/own_model.py`).

A script's optimizer and scheduler objects become a function that copies them (`optim/instances.py`), and get the
trained state at the end (`manager/setup/instances.py`). That state, like a checkpoint, is loaded in place, also into
inner optimizers (`optim/saved_state.py`) and nested schedulers (`checkpoint/scheduler_state.py`). A Lightning
module has a `TrainerStandIn` during the run (`manager/setup/lightning.py`).

A worker's probe and its trials return to one copy of the model (`SavedState` in `model/inspect/state.py`),
and of the variables that its code reads (`model/inspect/snapshot.py`). Large arrays among these are guarded instead
of copied (`model/inspect/write_guard.py`). With an iterator, nnlo makes no trial, and logs why. No backward pass runs
in eval mode, which cuDNN's recurrent layers refuse
(`model/inspect/trial_modes.py`). On a GPU, an index out of range must not reach its kernel
(`model/inspect/kernel_asserts.py`). Probes run under `amp`, and trials in full float32
(`manager/setup/division/precision.py`).

If the probe finds a cross entropy in the loss of a step or a model, micro-batches and the means of an epoch count by
its divisor (`model/global_batch/divisors.py`). The parts of a batch count term by term (`model/global_batch/terms/`).
The probe's call of a loss function also shows which label its cross entropies
ignore. Gathered parts of unequal length are padded with that label (`model/global_batch/token_padding.py`). The probe
also shows the metrics that label, and by its shapes which axis has the classes (`model/scores/pairing.py`).

`fit` runs the model before its first step for these probes, and for no others:

- The step (`manager/setup/probe.py`). Passes: one on a few samples; two if the model has buffers or frozen parameters;
  one more for validation. What the step returns and changes decides the layout of messages.
- Attributes and other variables (`manager/setup/variables/`). Passes on those samples: six to see how they change,
  three for each experiment that shows what reads them, and one for counters. Skipped if the step's probe has changed
  none, and without experiments for counters that the step compares. The training repeats the experiments for what each
  worker keeps apart (`manager/setup/variables/late.py`).
- A model that calls `nnlo.gather`, with a loss function (`manager/setup/division/loss_inputs.py`). Passes: two on a few
  samples. They show whether the outputs are gathered already.
- A batch and its two parts (`manager/setup/division/trial.py`). Passes: three with a backward pass, the work of two
  steps; up to three times as many if they differ. If its labels are all alike, further samples are read
  (`manager/setup/division/rare_rows.py`). It decides whether a loss function gets the gathered outputs, and is
  repeated without these if they fail. It decides whether the parts of split batches are averaged or added,
  or the batch is collated or computed whole. In other means of gradients, it decides a warning. Skipped with
  `gather_loss=False`, and in a resumed run that has decided, unless the step has further numbers: the trial also shows
  which of these add up. A `collate_fn` of the user's also gets the batch without its last sample, and one sample alone,
  since equal parts hide a choice among the samples. The training repeats this trial (`manager/setup/division/late.py`).
- Sums in a validation (`validation/sums.py`). Passes: two on up to 16 samples; up to six if a score grows with
  the batch. It decides how a short batch and micro-batches count. Skipped with equal batches, or a known reduction.
- Logits or probabilities (`model/scores/threshold.py`). Passes: up to 19 each for training and validation, most with
  random weights. It decides the threshold of metrics. Skipped with `output_kind`.
- Values of inf or NaN in the first samples (`manager/setup/non_finite.py`). Passes: one or two before each probe of the
  step or the loss. Values that spoil the loss must not decide what a probe finds. Skipped with finite samples.
- A Lightning module with batch hooks (`model/inspect/batch_hooks.py`). Passes: none, since each step function gets a
  stand-in for the model, once. It shows whether the step calls the hooks by itself.
- The model's call, for `--export` (`manager/export/call.py`). Passes, on rank 0: one each on two and four samples, or
  else one on the batch; more if the step passes optional labels or calls only layers. Skipped with `export_inputs`.
- Lazy layers, `amp`, class weights, a resume, a label's keyword, a step's loss module on another device. Passes: one or
  two each. Shapes, unused parameters and errors are known before the ranks connect.
"""

"""Checkpoints let a job go on at the step where an earlier run has saved its state.

This package writes them, reads them, and decides what a resumed job may change. Its modules lie in several layers of
nnlo, which `tests/unit/test_layers.py` lists, so this file imports nothing.

Writing:

- `checkpointer` runs on rank 0. It decides when a checkpoint is due, and collects the states of all ranks.
- `store` writes each checkpoint as a folder that is either complete or does not exist, and finds the folder again.
  `history_log`, `shards`, `constants` and `scheduler_state` each write and read one part of a checkpoint.
  `loss_buffers` fits the stored buffers to the loss of the job that reads them.
- `rescue` gives a run without `--checkpoint` a folder, and finds the folders that interrupted runs have left.
- `script_exits` finds what may be saved when a script exits within its custom loop.

Reading: the job may differ from the saved run, so rules say what must agree, what may change, and what is converted.
`fit` takes these steps, of which `set_up` (`manager/setup/steps.py`) calls the first five:

1. `--restore` names a folder. Before the model is built, `take_over.follow_earlier_run` reads the newest manifest
   there. Every rank takes over the saved run's scale and, unless the job has one, its seed. Once the model is built,
   `take_over_constants` gives it the saved frozen weights and constant buffers.
2. Once the model and the data are known, `load.load_checkpoint` finds the latest intact checkpoint on rank 0. If there
   is none, `--restore auto` begins a new run.
3. `fingerprint.check_fingerprint` refuses the checkpoint of another job, such as one with another model, mode or batch
   size. The mode adds the options in its `must_agree`. Another loss or other files only give a warning, unless the run
   is finished. Other files are also refused within an epoch.
4. Rank 0's `restored.RestoredCheckpoint` parses its part into the classes of `state`, after `nnlo.migrations` has
   upgraded what an earlier release stored. If `finished_reason` finds nothing left to train, the job writes any results
   that are missing, and ends. Otherwise, `load.run_hooks_on_all` runs the model's load hooks on every rank.
5. The samples keep their order, which `take_over.read_order_entries` finds in the manifest. `start_generator`
   (`manager/order/generator_state.py`) gives a user's stream the state in which it began its epoch, and starts the
   `ReplayCheck`, which warns if a stream or a sampler has another order all the same.
6. `Coordinator._restore` (`roles/coordinator/base.py`) loads the weights and the counters. If the job has another
   learning rate or scheduler, `fit_schedule.find_changes` notices that, and `replay_schedulers` takes the new schedule
   to the saved step. `optim/use.py` tells an edited rate from a rate that a training has left behind.
7. After `on_train_begin`, `state.load_callback_states` gives each callback its saved state.
8. `old_scores.review_old_scores` forgets the scores of another metric, and validates the best weights once more.
9. `send_states` (`roles/peers/coordinator.py`; with a server, `Master._resume`) sends each worker its
   remaining batches and its state, which a peer loads in `_receive_saved_state`: the state of its optimizer and its
   random generators. The number of workers may have changed. The workers then take the first step.

A custom loop resumes when the script enters `run.epochs` or `run.steps`. The script has the model, the optimizers and
the loaders, so it gets their state between steps 5 and 6, even if step 4 has found the run finished:

a. On rank 0, `script_states.ScriptStates` reads each worker's state. A new worker gets the state of the first.
b. On each worker, `load_script_state` loads that `saved_script.SavedScript` into the script's objects, and runs the
   model's load hooks. `script_schedule.follow_script` converts a changed schedule, which step 6 then leaves alone.

Both kinds of training compare a scheduler with a saved scheduler by `schedule_changes`.

`store` lists the files of a checkpoint. These are the formats:

- 1 is only read. Its record holds the history, and it does not store the order of the samples.
- 2 is written for checkpoints and `--record` files.
- 3 is written for the checkpoints of a sharded model. It has the files `shard-N.safetensors`.

A checkpoint opens without any of these keys; docs/reference/files.md says how it then resumes.

- `rescue` (`manifest.json`, without `--checkpoint`): the folder's name and its run, which may delete it after a resume.
- `loss_gets` (`job` in `manifest.json`, with split batches, teams or `--batch all`): what the loss of `fit` gets:
  `batch`, `part`, or `none` if there was nothing to decide. A resumed run keeps that decision, unless you give
  `gather_loss`. A team's record without this key is replayed with neither gathers nor synchronised BatchNorm.
- `seeded_batches` (`job`, with a Keras `PyDataset`): marks that the run's seed shuffles the batches.
- `division` (`job`, with batches that `fit` has compared with their parts): `adds_parts`, `collates_whole`, the
  `whole_reason` for which batches are computed whole, and optionally `is_tried`, without which a loss function that
  got each part goes on as it was. Without this key, a resumed run makes the comparison.
- `counts_sums` (`job`, in `fit`): marks that a summed validation score counts each sample equally. Without this key, a
  resumed run weights such a score like a mean, so that it compares with the stored scores.
- `order_settings` (`job`, with files that pass through the shuffle buffer): the settings from which a resumed run
  builds the order of the samples. Without this key, it looks them up among the defaults, by the hash in `order`.
- `lazy_shapes` (`job`, in a custom loop): the shapes of the tensors of lazy layers.
- `schedule` (rank 0's state): the learning rates and schedulers as they were before the training, by which a resumed
  run finds a changed schedule.
- `schedulers` (a custom loop's state): the prepared schedulers as they were before the training, also to find a changed
  schedule.
- `optimizer_use`, `optimizer_uses` (rank 0's state; a custom loop's state): what the script's optimizers had been
  through when the run began, by which a resumed run recognises used objects.
- `rate` (rank 0's state): the learning rate that a resumed run logs as the saved one.
- `rules` (the record; the state of Keras' callbacks): for each entry of `callbacks`, the `metrics` whose scores it
  compares, their `mode`, and the `files` that a new best score replaces. Without this key, the saved scores are looked
  up in the history.
- `keep_best_mode` (the record): the direction of the metric that `keep_best` names.
- `value_notes` (a custom loop's state): which keys the script has removed from `run.state`, and which of its tensors it
  has replaced.
- `script_random` (a custom loop's state): the state of the global random generators that all workers have in common.
- `scored_weights` (a custom loop's state): by metric, the weights that the script has validated in the open epoch.
- `groups` (a custom loop's state): the parameters in each group of an optimizer.
- `drawn_size` (a custom loop's state): the size of the batches that `run.split` gets.
- `nnlo.wrapper` (the state of a prepared optimizer that wraps others, such as Lookahead): the wrapper's attributes and
  its inner optimizers.
- `nnlo.module` (the state of a prepared module that is not trained): the module's tensors and its other entries.
  Without this key, the state is the module's `state_dict`.
- `nnlo.extra` (a worker's `local`): the entries of the model's `state_dict` that are no parameters or buffers.
- `nnlo.parameters` (a worker's `local`): the parameters that the run has added, each with its `requires_grad`, and
  those that it has removed.
- `unsent` (a worker's state, with `--pipeline`): the message of an update that a stop has kept the worker from sending.
  Without this key, its batches are computed again.
- `finished` (the same): marks that the only worker has done all epochs, so that an extended run refills the pipeline.
- `pruned` (a custom loop's state): the pruned weights of the last forward pass, if a step has outdated them.
  Without this key, they are computed from the loaded tensors.
- `parameter_names` (a custom loop's state): the parameters whose `requires_grad` is in `trainable`. Without this key,
  they are the model's, in its order.

The entries for the inner optimizers of a wrapper in `fit`, and for schedulers within a scheduler, are optional too.
"""

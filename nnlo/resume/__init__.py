"""Resuming lets a job go on from a checkpoint, at the step where an earlier run has saved it.

The job may differ from the saved run, so rules say what must agree, what may change, and what is converted. This
package has the rules that the roles need too. `manager/resume/` has those that need the set-up, and `loop/resume/`
those of a custom loop. `storage/` reads the files, and `migrations/` gives what an earlier release stored today's form.

`fit` takes these steps, of which `set_up` (`manager/setup/steps.py`) calls the first five:

1. `--restore` names a folder. Before the model is built, `follow_earlier_run` (`manager/resume/take_over.py`) reads the
   newest manifest there. Every rank takes over the saved run's scale and, unless the job has one, its seed. Once the
   model is built, `take_over_constants` gives it the saved frozen weights and constant buffers (`resume/constants.py`).
2. Once the model and the data are known, `load_checkpoint` (`manager/resume/load.py`) finds the latest intact
   checkpoint on rank 0. If there is none, `--restore auto` begins a new run.
3. `check_fingerprint` (`resume/fingerprint.py`) refuses the checkpoint of another job, such as one with another model,
   mode or batch size. The mode adds the options in its `must_agree`. Another loss or other files only give a warning,
   unless the run is finished.
4. Rank 0's `RestoredCheckpoint` (`resume/checkpoint.py`) parses its part into typed state (`resume/state.py`). If
   `finished_reason` finds nothing left to train, the job writes any results that are missing, and ends. Otherwise,
   `run_hooks_on_all` (`manager/resume/load_hooks.py`) runs the model's load hooks on every rank, if it has any.
5. The samples keep their order, which `read_order_entries` (`manager/resume/stored_order.py`) finds in the manifest.
   `start_generator` (`manager/order/generator_state.py`) gives a user's stream the state in which it began its epoch,
   and starts the `ReplayCheck`, which warns if a stream or a sampler has another order all the same.
6. `Coordinator._restore` (`roles/coordinator/base.py`) loads the weights and the counters. If the job has another
   learning rate or scheduler, `find_changes` (`resume/fit_schedule.py`) notices that, and `replay_schedulers` takes the
   new schedule to the saved step. `optim/use.py` tells an edited rate from one that a training has left behind.
7. After `on_train_begin`, `load_callback_states` (`resume/callback_states.py`) gives each callback its saved state.
8. `review_old_scores` (`manager/resume/old_scores.py`) forgets the scores of another metric, and validates the best
   weights once more.
9. `send_states` (`roles/peers/restore.py`; with a server, `roles/server/phase.py`) sends each worker its
   remaining batches and its state, which a peer loads in `_receive_saved_state`: that of its optimizer and its random
   generators. The number of workers may have changed. The workers then take the first step.

A custom loop resumes when the script enters `run.epochs` or `run.steps`. The script has the model, the optimizers and
the loaders, so it gets their state between steps 5 and 6, even if step 4 has found the run finished:

a. On rank 0, `ScriptStates` (`loop/resume/script_states.py`) reads each worker's state. A new worker gets the first's.
b. On each worker, `load_script_state` loads that `SavedScript` into the script's objects, and runs the model's load
   hooks. Its call of `follow_script` (`loop/resume/schedule.py`) converts a changed schedule, which step 6 then leaves
   alone.

Both kinds of training compare a scheduler with a saved one by `resume/schedule_changes.py`.
"""

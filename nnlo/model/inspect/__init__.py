"""Looks into the objects of the user: what they hold, what changes in them, and how to undo it.

`step_state.py` lists what a step changes, and `snapshot.py` saves and restores it. `state.py` runs probes within both.

Only these modules outside `check/` and this package walk the user's objects:

- `manager/setup/reachable.py`: to find the loss modules that keep state.
- `manager/setup/held_generators.py`: to keep nnlo's own reads from advancing the user's generators and streams.
- `roles/attributes.py`, `roles/coordinator/controller.py`: to send what a callback changes on rank 0 to the workers.
- `validation/dispatcher.py`, `validation/rounds.py`: to see whether a validation changes the model, so that
  workers cannot share it.
- `loop/data/contents.py`: to warn of other data on each rank, or in a resumed run, and to see whether a loop has
  changed a batch before `run.accumulate`.
- `checkpoint/schedule_changes.py`: to tell on a resume whether a scheduler's function has changed.
- `optimize/training/shared_objects.py`: to reset what the trials of a search share, also the data.

Only these places outside `check/` look into the interpreter, or at the identity of objects:

- `model/inspect/settings.py` reads the names in a function's bytecode, and its closure. Users write
  callbacks that assign to globals and closures, which must reach the workers. A resume tells an edited function of a
  scheduler from one whose variables the training has changed. A repeated step must not count twice in them.
- `loop/data/queue.py` reads reference counts. A batch that the script has dropped is freed, and dicts and lists have no
  weak references.
- `tensors/gather/parts.py` reads whether a list has the very tensors of one in the batch. A list of the batch
  itself gets no warning. It never decides how a list is joined.
- `optim/use.py` reads an optimizer's count of steps, the learning rate of its constructor, and the order of its groups'
  keys, which `load_state_dict` changes. A resume tells a decayed learning rate from an edited one.
- `model/inspect/old_views.py` reads which tensors the probed step uses, and which of them outlive it, if a weight's
  memory is shared. An old view of a weight would silently keep its first values.
- `loop/distributed/adoption.py` reads all modules, by `gc`, if there is a process group. A DDP wrapper that is made
  after `prepare` would silently average too, and a model does not know its wrapper.
- `loop/diagnostics/steps.py` reads all plateau schedulers, by `gc`, once in a loop with checkpoints. One that is
  not prepared would silently start over on a resume, and it leaves no mark on its optimizer.
- `tensors/cuda_graphs.py` reads whether a module has a `forward` of its own, beside that of its class. A CUDA graph
  would silently go on reading weights that have moved.
- `runtime/forks.py` reads whether `__main__` still has `__file__`. Python does not tell exit handlers whether the
  script has caught its `sys.exit`.
- `comm/shutdown.py` reads all files, by `gc`. A rank that must skip MPI_Finalize skips Python's own flush too.
- `optimize/function/trainer.py` reads the stack in a signal handler. A timeout must not raise within an import or a
  collective.
- `runtime/status.py` reads the module of a traceback's last frame. MPI and torch raise plain errors when a peer has
  died, which `nnlo supervise` restarts.
- `comm/excepthook.py` reads the modules of a traceback. A usage error shows the script's line, without nnlo's frames.
- `comm/torch_address.py` reads the import statements of the script. transformers' `TrainingArguments` needs the address
  of torch's group in the environment before nnlo is called, and other scripts take it for a sign of torchrun.
- `model/user_code.py` adds a model file to `sys.modules`, under a private name. pickle and dataclasses look a class up
  by its module.

These changes to other libraries last for one call:

- `model/inspect/uses.py` wraps `nn.Module.__setattr__` during a callback's hook.
- `torch_compat.skip_compiler_import` keeps torch's optimizers from importing its compiler.
- While torch has a default process group, `roles/local_metrics.py` and `keras/process_group.py` set attributes of the
  user's torchmetrics and Keras models, so that these do not communicate. `comm/unasked_group.py` reads the group's
  private count of collectives, to warn of any other use.
"""

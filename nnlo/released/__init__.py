"""Code that only the programs and files of earlier releases need. The rest of nnlo knows only today's forms.

docs/upgrading.md has the rules for users. These are the details of the guesses.

The guess of how far a loop fetches ahead is settled as soon as the script first depends on it, by a loss, `run.samples`
or `run.log`. For the rest of that pass over the loader, it no longer matters which batches the script keeps.

Some loops fetch a group of batches, train on them, and then fetch the next group, without giving `batch=`. Until its
second group, such a loop looks like one that prefetches: both fetch several batches before their first loss. A
prefetcher then fetches one batch at a time. So nnlo takes a loop for one with groups as soon as it again fetches two
batches without a loss between them.

If the first group had as many losses as batches, each later loss belongs to the next batch of its group. Otherwise,
with at most 8 batches and no `ahead=`, it belongs to all batches of its group. nnlo stops treating the loop as one with
groups if it fetches only a single batch between two losses in the middle of a pass, or if it gives `batch=`.

A checkpoint of 0.5.0 or earlier identifies the model by names that depend on where `torch.compile` was applied, and
does not record these places. If you resume with `torch.compile` in other places, or without it, nnlo tries the likely
ones: the whole model, each submodule, all items of each list of modules, and combinations of the outer submodules. It
tries fewer places if the model has many frozen weights.

A checkpoint up to 0.6.0 has only the last state of each scheduler, which does not tell an edited setting from a setting
that training has changed. A checkpoint up to 0.7.0 does not say whether its optimizer had stepped before the run.

`run.gather` assumes that a loss uses only gathered rows if the workers' losses were equal in earlier steps. Before any
such step, it assumes so if the call mixes tensors with and without gradients. Under `torch.no_grad()`, a computed
scalar needs no gradient, and is gathered into a vector.

A checkpoint is upgraded as it is read (`released/master_state.py`, `released/loop_state.py`), or by one call once the
model, the schedulers or the length of a pass are known. The other packages make these calls, and ask `job.earlier`
(`released/earlier_run.py`) so that a resumed run behaves as it began.
"""

"""Joins the parts of a batch of any structure, for every kind of gather.

All gathers, also of micro-batches, share three files. A `Part` (`tensors/gather/parts.py`) lists a structure's tensors,
and outlines the lists that may hold samples; the outline travels in the same message. From all outlines, `read_list`
(`tensors/gather/sample_lists.py`) decides between samples and fields, and warns if both are possible. A `Joining`
(`tensors/gather/joining.py`) then packs each part into tensors that only have to be concatenated, and rebuilds the
structure from them.

Between workers, `fit` and loops also share the messages (`tensors/gather/messages.py`), the concatenation
(`tensors/gather/rows.py`) and the backward pass (`model/global_batch/backflow.py`). They differ only in what the
workers compare when they meet, and in how they weight unequal parts: a loop weights its loss before the backward pass,
and `fit` the gradients that it receives.
"""

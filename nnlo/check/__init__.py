"""`nnlo check`: runs a script in one process and on all ranks of the job, and compares the gradients."""

"""Plans the batches for training: numbered samples of files or a dataset, or a user's generator.

Begin to read at `plan_training_data` in `training.py`. The ranks share the few samples and labels that the set-up needs
of files, so that not every rank decodes them.
"""

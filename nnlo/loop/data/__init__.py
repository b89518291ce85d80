"""The loaders of a user's own loop: which worker gets which batch, and which batch a loss belongs to."""

"""The loaders of a custom loop: which worker gets which batch, and which batch a loss belongs to."""

"""What a model needs after its tensors have been loaded: its load hooks, and current pruned weights."""

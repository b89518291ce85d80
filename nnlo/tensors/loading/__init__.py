"""What loading a model's tensors needs beyond a copy: its load hooks, current pruned weights, and new buffers."""

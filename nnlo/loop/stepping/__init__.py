"""What `run.backward` and `optimizer.step` do: one class for each way of stepping."""

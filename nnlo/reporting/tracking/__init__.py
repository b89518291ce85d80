"""Records runs in MLflow and Weights & Biases, from a process of its own."""

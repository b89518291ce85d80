"""Manual steps: `training_step(model, batch, optimizers)`, which calls `backward` and `step` itself."""

"""What scoring a data set needs: metrics that are no means over its batches, and the loss of a model's training."""

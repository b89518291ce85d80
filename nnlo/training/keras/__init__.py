"""What a training does differently for a Keras model, and Keras' callbacks."""

"""The running statistics of normalisation layers: finding them, and how batches change them."""

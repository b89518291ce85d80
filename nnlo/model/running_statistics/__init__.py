"""The running statistics of normalisation layers on a parameter server: finding them, and how batches change them."""

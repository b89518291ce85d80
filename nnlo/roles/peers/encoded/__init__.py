"""How the workers of a collective combine updates that a codec encodes."""

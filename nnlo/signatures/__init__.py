"""The keywords of `fit`, `init`, `predict` and `search` with their types, for editors and type checkers."""

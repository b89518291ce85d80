"""Warns of data that depend on which worker reads them."""

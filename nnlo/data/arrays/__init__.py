"""Arrays, lists and tables of any library, as the rows of a dataset."""

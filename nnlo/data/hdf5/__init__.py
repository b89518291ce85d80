"""How `H5Data` finds, reads and checks the arrays of an HDF5 file."""

"""What makes the results of runs comparable: their options, the means over their seeds, and their traffic."""

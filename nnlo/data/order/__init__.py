"""The orders in which samples of files pass through the shuffle buffer, and how well they mix the labels."""

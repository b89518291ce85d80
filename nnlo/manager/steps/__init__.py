"""Fits a job to steps that are more than one gradient of one batch."""

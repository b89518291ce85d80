"""What the set-up finds out about a job, and the `JobPlan` that holds these findings."""

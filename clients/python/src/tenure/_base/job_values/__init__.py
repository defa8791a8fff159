"""The encoding of the payloads and results of jobs."""

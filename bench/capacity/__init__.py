"""The size of a busy cluster's state under default settings, and what a real sidecar needs to hold it."""

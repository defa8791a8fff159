"""What a sidecar needs from its host: the clock, the event loop, directories, lock files, DNS and signals."""

"""The message formats of notifications, one for each kind of receiver."""

"""The scenario ``overload``: more work than the voters can do must end no healthy session and restart no run."""

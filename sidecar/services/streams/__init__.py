"""This package delivers events to watches and lease observers, and paces that delivery."""

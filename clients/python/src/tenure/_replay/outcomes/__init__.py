"""Decides whether an effect that has raised an error may have happened."""

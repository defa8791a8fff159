"""Encodes and decodes the stored results of steps."""

"""Mutation testing on a seeded sample (`make mutation-testing`). CONTRIBUTING.md describes its use."""

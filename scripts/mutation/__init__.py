"""Mutation testing on a seeded sample (`make mutation-testing`). docs/contribute/releasing.md describes its use."""

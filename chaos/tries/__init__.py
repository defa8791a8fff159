"""Unary requests whose tries are delayed and reordered. The simulator and the live tests both send them."""

"""The benchmarks of a large state: catching up through its snapshot, and the disk writes that it causes."""

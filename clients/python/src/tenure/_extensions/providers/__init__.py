"""The meaning of other libraries' errors and responses."""

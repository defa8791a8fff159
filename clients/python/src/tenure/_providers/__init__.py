"""What the errors and responses of other libraries mean."""

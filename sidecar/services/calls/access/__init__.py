"""Authentication, roles and redaction."""

"""Budgets, which cap what runs spend."""

"""Inspects the rows and transactions of database libraries. Only implicit_transactions.py sends a query."""

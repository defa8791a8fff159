"""Inspects the rows and transactions of database libraries, without sending a query."""

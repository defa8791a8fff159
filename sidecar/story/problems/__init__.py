"""The problems of an overview, each with its advice and its repairs. Start with listing.py."""

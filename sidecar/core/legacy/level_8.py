"""Feature level 8, of release 0.8.0.

Features that level 8 lacks
"""

"""Feature level 7, of release 0.7.0.

Features that level 7 lacks
"""

"""The code that only older feature levels, clients and data need. There is one file for each level.

Each file lists the features that its level lacks, and the rule that applies instead. Where that rule is one condition,
today's code asks ``context.has(Feature.NAME)``. Anything longer is here, behind a *seam*: an abstract class that
today's code declares and calls (jobs/seams.py). Nothing here extends a part, so a part does what its own file says.
"""

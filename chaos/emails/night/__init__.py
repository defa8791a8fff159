"""The night of the email scenario, in which agent loops answer tickets while nobody is on call.

It counts the occurrences that need a person after deploys, outages and a kill.
"""

"""The benchmark of many leader elections on a few replicas: ``python -m bench elections``."""

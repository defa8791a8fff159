"""The leases of a client: acquiring, holding, losing and releasing them. Read state.py first."""

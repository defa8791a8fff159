"""Replicas that elect a leader with ``@agent.leader``, and the fenced store to which their leader writes."""

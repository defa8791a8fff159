"""Generates handlers, interrupts them, and checks that each ends as an undisturbed run would."""

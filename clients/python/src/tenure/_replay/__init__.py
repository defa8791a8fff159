"""The engine behind steps and effects. Read state.py first, and then steps.py, effects.py and path.py."""

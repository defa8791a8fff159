"""The replay layer: the engine of steps, effects and approvals. It knows no extension and no older form of a call."""

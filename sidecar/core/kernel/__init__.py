"""The machinery that every part of the state machine uses. It knows no resource."""

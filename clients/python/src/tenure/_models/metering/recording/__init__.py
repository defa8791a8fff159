"""Records the model requests of a metered client as steps."""

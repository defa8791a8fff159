"""The extensions layer: features that attach to runs and to replay, which do not import them."""

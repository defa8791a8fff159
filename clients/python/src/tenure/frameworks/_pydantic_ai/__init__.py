"""Parts of the adapter for pydantic-ai."""

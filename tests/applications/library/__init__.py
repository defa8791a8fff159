"""A small application whose steps return rows and models. Its modules run as programs, each in its own process."""

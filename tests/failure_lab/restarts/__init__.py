"""A project with ordinary tasks: none is atomic or retries, and all are safe to repeat."""

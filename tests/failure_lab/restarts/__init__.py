"""A project with ordinary tasks that are safe to repeat, for restarts of PostgreSQL."""

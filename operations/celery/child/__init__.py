"""What runs where the project's worker executes a task: a child, a thread or a greenlet."""

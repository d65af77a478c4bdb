"""What runs in the process that calls a task, reads its result or revokes it."""

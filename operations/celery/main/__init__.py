"""What runs in the main process of the project's worker."""

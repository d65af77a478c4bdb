"""An app for the shop, with a task and an operation that look at their surroundings."""

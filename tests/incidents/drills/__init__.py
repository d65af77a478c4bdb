"""An operator follows the manual in a new user's project, with real processes."""

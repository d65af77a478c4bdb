"""What runs in the dispatcher: it sends calls that have waited, and reports unseen endings."""

"""What a call is in every process: its message, its stored payload and its queue."""

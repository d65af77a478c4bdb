"""What a durable task is in every process: its selection, its kinds and their handler."""

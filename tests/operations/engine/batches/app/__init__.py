"""An app for the guest project, with handlers that take batches."""

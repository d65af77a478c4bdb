"""An app for the guest project, whose handlers are coroutines that share a client."""

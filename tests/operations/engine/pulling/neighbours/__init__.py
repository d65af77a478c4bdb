"""An app for the guest project, whose attempts report what they see of each other."""

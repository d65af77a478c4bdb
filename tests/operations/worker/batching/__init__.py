"""An app for the guest project, in which a batch does not end just because the machine is slow."""

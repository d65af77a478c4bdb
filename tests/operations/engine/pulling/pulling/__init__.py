"""An app for the guest project, in which a turn does not end just because the machine is slow."""

"""An app with ordinary code, which must behave alike on every kind of worker."""

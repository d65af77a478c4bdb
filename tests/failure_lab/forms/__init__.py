"""An app for the drills of the shop's forms. It can hold a request, and adds a harder form."""

"""An app that runs inside the recipes' project, and reports what happened to the tests.

``outside`` has the provider and the mail server, and ``stories`` uses each recipe as a customer
would. ``moments`` interrupts a recipe's code. ``faults`` applies one fault to any story, while
``situations`` has those that concern a single recipe. ``deletions`` removes the rows of unfinished
calls.
"""

"""The management commands, which parse options, call ``operators`` and print the result.

Start with ``nouns`` for ``manage.py sekali NOUN VERB``, whose base class is in ``verb_command``.
``commands`` has those that Django finds by name.
"""

"""What application code calls: ``@operation``, ``enqueue()`` and handles.

``operations`` exports their public names.
"""

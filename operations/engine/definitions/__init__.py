"""What only an operation's definition has. ``operations.definitions`` has what tasks share.

=================  ==========================================================
``registration``   reads the options, and registers the operation. Start here
``kind``           the class :class:`OperationKind`
``option_checks``  rejects options that cannot work
``batch``          the signature of a handler that takes batches
``compensation``   the operation that undoes the effects of a call
``on_failure``     the operation that runs when a call is refused or dead
=================  ==========================================================

To add an option to ``@operation``:

1. Add a field to ``OperationKind``, and one to ``registration.Options``.
2. Give its type in ``operations.definitions.option_types``, and its range in ``option_checks``.
3. Describe it in the docstring in ``engine.decorator``, from which the reference is made.
"""

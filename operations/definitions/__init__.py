"""The definitions of tasks and operations: their options, payloads and registry.

Each task or operation is a :class:`Kind`, so start with ``kind``. ``Kind.task`` is None for an
operation. For a stored row, ask ``formats.celery_kinds.is_task(row.kind)`` instead, because this
process may not define that task.

=====================  ===========================================================
``registry``           registers a task or operation, and finds it by its name
``kind``               the classes :class:`Kind` and :class:`TaskKind`
``option_types``       reads the ways to write an option
``option_checks``      rejects options that cannot work
``signature``          a function's signature as a schema
``payload``            stores and loads the validated input
``fingerprint``        whether a request duplicates an earlier one
``invocation``         loads the handler's input, and encodes its result
``encoding``           Python values as JSON
``records``            instances of classes, across changes of their code
``step_secrets``       credentials in a step's result
``encryption``         encrypts such results, and the responses of forms
``unknown_fields``     fields and keys that only a newer release knows
``serializer_fields``  reads the fields of a serializer
``fields``             strict fields for serializers
``own_serializers``    serializers for handlers that declare none
``value_text``         how pages write a value, and how it is read back
``value_reader``       reads a typed value by its parameter's annotation or default
``pasted_lists``       splits a pasted list of values
``pasted_values``      reads a value that was pasted, or asks what it means
``printed_times``      reads a time as pages print it
``value_fields``       the form field for a typed value
``drf``                imports REST framework on first use
``backoff``            how long to wait before a retry
=====================  ===========================================================

To add an option that both ``sekali=`` and ``@operation`` take:

1. Add a field to ``Kind``, and one to ``SharedOptions`` in ``option_types``.
2. Give its type in ``option_types`` and its range in ``option_checks``.
3. Describe it in the docstring of :func:`operations.operation`, from which the reference is made.
4. If the option needs no row, add it to ``_HARMLESS`` in ``sekali.task_options``. Otherwise a
   worker stores each plain message for such a task before it runs the task.
"""

from operations.definitions.kind import Kind, Payload, is_kind_name
from operations.errors import UnknownKind

__all__ = ["Kind", "Payload", "UnknownKind", "is_kind_name"]

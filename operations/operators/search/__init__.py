"""Finds calls and requests by what an operator types into a search box or a command.

- ``argument_search`` finds calls by their arguments. Start there.
- ``argument_values`` compares a named argument, as in ``order_id=7``, and ``value_search`` looks
  for a value in any argument.
- ``filter_remarks`` tells the operator which calls such a filter leaves out.
- ``request_search`` finds the requests to ``@idempotent`` views.
- ``copied_text`` reads text that the operator has copied from an admin page.
- ``bounded`` limits the cost of a query.
"""

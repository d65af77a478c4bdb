"""The SQL with which workers choose the next calls of operations.

- ``candidates`` claims a worker's next calls, and ``batch_candidates`` its next batches.
- ``first_due`` finds the operations that have due calls.
"""

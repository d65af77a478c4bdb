"""What operators do with calls, in the admin and in commands: find, read, make and terminate them.

Neither a caller nor a worker needs this package.
"""

"""Marks the warnings that the admin shows in a yellow box."""


class Certain(str):
    """A warning about finished work that this action repeats or overwrites.

    Any other warning is plain text, because operators learn to ignore a box that always appears.
    """

    __slots__ = ()
    is_certain = True

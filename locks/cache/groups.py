"""Lets one invalidation reach many values, at the cost of reaching one.

A *group* is the set of values that the invalidation of one key must reach: the copies of all
tenants, the values for ``19`` and ``19.00``, or those for all values of an omitted parameter. The
group has a random version, which is stored with each member. An invalidation deletes that version.
No member then matches it, and each is overwritten or expires.

A *variant* is a member whose key is ``<key of the group>!=<hash>``. A value that needs no variant
is stored under the key itself, which the invalidation deletes too.
"""

import hashlib

_VARIANT = "!="


class _Member(str):
    """A value's key, with the groups that its text doesn't name."""

    __slots__ = ("groups",)
    groups: tuple[str, ...]


def digest(parts: object) -> str:
    # Unlike ``repr()``, ``ascii()`` doesn't depend on Python's version of Unicode.
    return hashlib.sha256(ascii(parts).encode()).hexdigest()[:32]


def member(key: str, groups: tuple[str, ...]) -> str:
    """Return ``key`` as that of a value which the invalidation of each of ``groups`` reaches."""
    if not groups:
        return key
    key = _Member(key)
    key.groups = groups
    return key


def variant(key: str, name: str) -> str:
    """Return the key of a separate value that is invalidated whenever ``key``'s value is.

    :param name: a result of :func:`digest`, or "" for ``key`` itself
    """
    return member(f"{key}{_VARIANT}{name}", getattr(key, "groups", ())) if name else key


def without_variant(key: str) -> str:
    """Reverse :func:`variant`. The key of a token or a notice stays as it is."""
    group, _, name = key.partition(_VARIANT)
    return key if "!" in name else group


def of(key: str) -> tuple[str, ...]:
    """Return the other keys whose invalidation reaches this key's value."""
    group, is_variant, _ = key.partition(_VARIANT)
    groups = getattr(key, "groups", ())
    return (group, *groups) if is_variant else groups


def version_key(group: str) -> str:
    """Return the key that holds a group's version."""
    return group + "!version"

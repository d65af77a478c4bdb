"""W064 tells a parameter that lacks its braces from a label."""

import pytest

from locks import leased
from operations import operation
from operations.diagnostics.checks import mistakes


@pytest.mark.usefixtures("own_kinds")
@pytest.mark.parametrize(
    ("key", "word"),
    [
        ("order:order_id", "order_id"),
        ("order-order_id", "order_id"),
        ("order_id", "order_id"),
        ("order_id:lock", "order_id"),
        ("order:order_id:{user}", "order_id"),
        ("order:{{order_id}}", "order_id"),
        ("mail:{order_id}:user", "user"),
        ("order:{order_id}", None),
        ("order_id:{order_id!s:>8}", None),
        ("user:nightly", None),
        ("mail:user:{order_id}", None),
        ("mail:{user.real}:user", None),
        ("sync:full", None),
        ("orders", None),
    ],
)
def test_a_parameter_without_braces(key, word):
    @operation("test.keyed")
    @leased(key, ttl=30)
    def keyed(order_id: int, user: int, full: bool = False) -> None: ...

    hints = [each.hint for each in mistakes([]) if "test.keyed" in each.msg]
    assert hints == ([f"Write {{{word}}} to use the argument's value."] if word else [])

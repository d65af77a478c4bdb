"""W064 tells a parameter that lacks its braces from a label."""

import pytest

from locks import leased
from operations import operation
from operations.operators.diagnostics.checks import _lease_keys_without_braces, mistakes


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


@pytest.mark.parametrize(
    ("word", "is_named"), [("task", False), ("claim", False), ("options", False), ("shop", True)]
)
def test_a_parameter_that_is_no_single_value_of_the_caller_is_a_label(word, is_named):
    @leased(f"sync:{{pk}}:{word}")
    def keyed(task, claim, pk, shop, **options): ...

    assert bool(list(_lease_keys_without_braces("keyed", keyed))) == is_named

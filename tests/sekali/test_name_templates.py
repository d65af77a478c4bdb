"""A UUID gives one name, in capitals too."""

from uuid import UUID

import pytest

from locks import Lease, LeaseHeld, leased
from operations.observability import redaction
from sekali.name_templates import storable

ID = UUID(int=0xABCDEF << 100)
CAPITALS = str(ID).upper()


@pytest.mark.parametrize("rest", ["", "x" * 300], ids=["short", "cut"])
def test_only_a_uuid_with_dashes_is_written_in_lower_case(rest):
    name = storable(f"Device:{CAPITALS}:{ID.hex.upper()}{rest}")
    assert name.startswith(f"Device:{ID}:{ID.hex.upper()}")
    assert name == storable(f"Device:{ID}:{ID.hex.upper()}{rest}") == storable(name)


@pytest.mark.parametrize(("held", "given"), [(ID, CAPITALS), (CAPITALS, ID), (CAPITALS, CAPITALS)])
def test_a_lease_excludes_a_template_with_another_spelling(database, locks, held, given):
    @leased("device:{id}")
    def sync(id): ...

    with Lease(f"device:{held}", ttl=600), pytest.raises(LeaseHeld):
        sync(given)


def test_a_personal_uuid_in_capitals_is_hidden_in_its_name():
    name = storable(f"device:{CAPITALS}")
    with redaction.hiding([CAPITALS]):
        assert str(ID) not in redaction.redact_key(name) + redaction.redact(f"{name} is held.")
    assert str(ID) in redaction.redact_key(name)

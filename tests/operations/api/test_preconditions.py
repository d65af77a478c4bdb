"""Requests with a precondition: a request from an outdated page is refused."""

from collections.abc import Iterator

import pytest

from operations.models import Operation
from tests.lab.scripted.models import Counter
from tests.operations.api.client import SPLIT, Client
from tests.operations.api.expect import count, problem

pytestmark = pytest.mark.slow


@pytest.fixture
def version(api: Client) -> Iterator[Counter]:
    """The current version of the scripted kind is 3."""
    counter = Counter.objects.create(name="version", value=3)
    yield counter
    counter.delete()


@pytest.mark.usefixtures("version")
class TestPrecondition:
    """A request from an outdated page is refused."""

    @pytest.mark.parametrize(
        "header",
        [
            *('"3"', '"2", "3"', "*", '"other", "3"', 'W/"2", "3"'),
            # Marked by a proxy that compresses.
            *('W/"3"', '"3-gzip"', '"3--gzip"', '"3;gzip"', 'W/"3-br"', '"1-gzip", "3-gzip"'),
        ],
    )
    def test_a_matching_version_is_accepted(self, api: Client, header: str) -> None:
        assert api.post(headers={"If-Match": header}).status_code == 202

    @pytest.mark.quick
    @pytest.mark.parametrize(
        "header", ['"2"', 'W/"2"', '"3-4"', '"v3"', '"03"', '"99999999999999999999"']
    )
    @pytest.mark.req("A9")
    def test_another_version_is_refused(self, api: Client, header: str) -> None:
        """With the current ETag. Nothing is stored."""
        answer = api.post(headers={"If-Match": header})
        problem(answer, 412, "precondition_failed")
        assert answer.headers["ETag"] == '"3"'
        assert count(api) == 0

    @pytest.mark.quick
    def test_a_malformed_if_match_is_refused(self, api: Client) -> None:
        """It must not be ignored."""
        problem(api.post(headers={"If-Match": "3"}), 400, "malformed_request")

    @pytest.mark.quick
    def test_the_version_may_be_in_the_body(self, api: Client) -> None:
        assert api.post(body={"expected_version": 3}).status_code == 202
        problem(api.post(body={"expected_version": 2}), 412, "precondition_failed")
        for wrong in ("x", -1, None, 2**31, 1.5, [3]):
            problem(api.post(body={"expected_version": wrong}), 400, "invalid_request")
        both = api.post(body={"expected_version": 3}, headers={"If-Match": '"2", "4"'})
        problem(both, 412, "precondition_failed")

    @pytest.mark.quick
    def test_it_is_stored_and_does_not_make_another_request(self, api: Client) -> None:
        first = api.post(body={"expected_version": 3}, key="k").json()
        stored = Operation.objects.get(pk=first["id"])
        assert stored.precondition == {"versions": [3]}
        assert "expected_version" not in stored.payload
        assert api.post(key="k").json()["id"] == first["id"]

    def test_a_replay_is_answered_whatever_the_current_version(
        self, api: Client, version: Counter
    ) -> None:
        first = api.post(body={"label": "x"}, key="k", headers={"If-Match": '"3"'})
        version.value = 4
        version.save()
        again = api.post(body={"label": "x"}, key="k", headers={"If-Match": '"3"'})
        assert again.json()["id"] == first.json()["id"]
        problem(
            api.post(body={"label": "y"}, key="k", headers={"If-Match": '"3"'}),
            422,
            "idempotency_key_reused",
        )

    def test_a_missing_resource_matches_no_version(self, api: Client) -> None:
        Counter.objects.filter(name="version").update(name="gone")
        try:
            problem(api.post(headers={"If-Match": "*"}), 412, "precondition_failed")
            problem(api.post(body={"expected_version": 0}), 412, "precondition_failed")
        finally:
            Counter.objects.filter(name="gone").delete()

    def test_a_kind_without_versions_refuses_a_precondition(self, api: Client) -> None:
        """It could not check it."""
        problem(api.post(SPLIT, headers={"If-Match": '"3"'}), 400, "malformed_request")
        problem(api.post(SPLIT, body={"expected_version": 3}), 400, "invalid_request")

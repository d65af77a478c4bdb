"""The filters above the lists of calls and dead letters, and the arguments in those lists."""

import re
from html import unescape

import pytest
from django.http import QueryDict

from tests.lab.accepting import accept
from tests.operations.operators.dead_letters.dead import KIND, dead_letter, die, failure
from tests.operations.operators.dead_letters.pages import LETTERS, read

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds", "database", "locks", "broker")]


@pytest.fixture(params=["operation", "deadletter"])
def url(request):
    return f"/admin/operations/{request.param}/"


def test_most_filters_are_folded_and_each_active_one_can_be_removed(chief, url):
    filters = {"kind": KIND, "where": "number=1", "scope": "<b>&"}
    page = chief.get(url, filters | {"p": 1}).text
    shown, folded = page.partition('class="filters"')[2].partition("</form>")[0].split("<details>")
    assert set(re.findall(r'name="(\w+)"', shown)) - {"state"} == {"q", "kind"}
    assert 'value="number=1"' in folded
    assert "placeholder" not in shown + folded
    assert "<b>&" not in page
    chips = [QueryDict(unescape(one)).dict() for one in re.findall(r'"chip" href="\?(.*?)"', page)]
    assert [filters.items() - chip.items() for chip in chips] == [{one} for one in filters.items()]
    assert not any("p" in chip for chip in chips)


def test_a_typo_returns_the_form_and_no_rows(chief, url):
    for name, text in ("where", "nmber=7"), ("where", "4711"), ("since", "03/04/2026"):
        page = chief.get(url, {name: text, "queue": "mail"})
        assert page.status_code == 400
        assert f'name="{name}" value="{text}"' in page.text.partition("<details open>")[2]
        assert 'name="queue" value="mail"' in page.text
        assert "changelist-form" not in page.text


def test_a_list_shows_the_arguments_of_an_operation_but_no_personal_ones(chief, url):
    die(
        accept("scripted.personal", publish=False, label="Lovelace", number=4711),
        kind="scripted.personal",
    )
    page = read(chief, url)
    assert "number=4711" in page
    assert "label=[hidden]" in page
    assert "Lovelace" not in page


def test_dead_letters_are_chosen_by_their_ids_as_people_write_them(chief):
    def listed(text):
        return sorted(row.pk for row in chief.get(LETTERS, {"q": text}).context["cl"].result_list)

    first, second = dead_letter().pk, dead_letter().pk
    quoting = dead_letter(how=failure(message=f"Orders #{first} and #987654 are late")).pk
    assert "Ids, as in 3 5 7, or text" in read(chief, LETTERS).partition("<details>")[0]
    for text in "{} {}", "#{} #{}", "#{}, #{}", "{},#{}":
        assert listed(text.format(first, second)) == [first, second], text
    assert (listed(f"#{first}"), listed("#987654"), listed("##")) == ([first], [quoting], [])
    closed = chief.get(LETTERS, {"q": f"#{second}", "state": "discarded"})
    assert f"Show dead letter {second} instead." in closed.text

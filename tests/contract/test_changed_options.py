"""What a particular option of a task means for the calls that were stored before a deploy."""

import pytest

from operations.definitions.hidden import Filter
from operations.errors import KeyReused
from operations.models import DeadLetter, Operation
from operations.operators.dead_letters import payload_edit, review
from operations.store.controls.audit import Author
from tests.lab.scripted.caches import COUNTER
from tests.lab.scripted.models import Counter

pytestmark = pytest.mark.slow

either_name = pytest.mark.parametrize("parameter", ["sku", "article"])


def shown(**how):
    return Filter.of(Operation.objects.get()).payload(**how)


@pytest.mark.quick
@pytest.mark.parametrize("serializer", ["json", "pickle"])
def test_a_waiting_call_invalidates_what_the_new_code_declares(project, serializer):
    names = "pen", "none", "ink"
    for name in names:
        Counter.objects.create(name=name, value=1)
        COUNTER.get(name=name)
    Counter.objects.update(value=2)
    project.deploy({"resource": "{sku}"}).apply_async(["pen"], serializer=serializer)
    targets = [COUNTER.on(name="{article}"), COUNTER.on(name="{note}")]
    project.deploy({"invalidates": targets}, parameter="article")
    project.finish()
    assert [COUNTER.get(name=name) for name in names] == [2, 2, 1]


@either_name
@pytest.mark.parametrize("is_of_earlier_release", [False, True])
def test_a_personal_argument_stays_hidden(project, parameter, is_of_earlier_release):
    project.deploy({"personal": ["sku"]}).delay("Wilhelmina", "fail")
    if is_of_earlier_release:
        payload = Operation.objects.get().payload
        del payload["celery"]["sekali"]["personal"]
        Operation.objects.update(payload=payload)
    project.deploy({"keep_arguments": True}, parameter=parameter)
    project.work()
    assert "Wilhelmina" not in str(shown())

    letter = DeadLetter.objects.get()
    typed = letter.operation.payload | {"args": ["Wilhelmina", "retry"]}
    review.replay(letter, by=Author("operator"), payload=payload_edit.edited(letter, typed))
    project.work()
    project.finish()
    assert "Wilhelmina" not in str(shown())
    assert shown()["args"][1] == "retry"
    assert shown(personal=True)["args"][0] == "Wilhelmina"


def test_the_argument_of_another_removed_option_is_shown(project):
    project.deploy({"unique": "{sku}"}).delay("pencil")
    project.deploy({})
    assert shown()["args"] == ["pencil"]


def test_a_renamed_keyword_is_not_guessed(project):
    project.deploy({"resource": "{sku}"}).delay(sku="pen")
    project.deploy({"resource": "{article}"}, parameter="article")
    project.work()
    assert "missing a required argument: 'article'" in Operation.objects.get().deferred_why


@pytest.mark.parametrize("step", [1, -1], ids=["added", "removed"])
def test_the_key_of_a_call_whose_arguments_are_erased_still_holds(project, step):
    before, after = [{}, {"resource": "{sku}:{note}"}][::step]
    first = project.deploy(before).apply_async(["pen"], key="order-1")
    project.finish()
    task = project.deploy(after)
    assert task.apply_async(["pen"], key="order-1").id == first.id
    with pytest.raises(KeyReused):
        task.apply_async(["ink"], key="order-1")


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ({"rate": "1/d"}, {}),
        ({"rate": "1/d", "rate_key": "{sku}"}, {}),
        ({"rate": "1/d", "rate_key": "{sku}"}, {"rate": "100/s"}),
        ({"rate": "1/d", "rate_key": "{sku}"}, {"rate": "100/s", "rate_key": "{sku}"}),
        ({"resource": "{sku}", "order": "fifo", "on_dead": "block"}, {}),
    ],
)
def test_a_call_that_an_option_holds_back_runs_without_it(project, before, after):
    task = project.deploy(before)
    for note in ("fail", "held"):
        task.delay("pen", note)
        project.work()
    project.work()
    assert project.ran == []
    project.deploy(after)
    project.finish()
    assert project.ran == ["pen"]


@pytest.mark.quick
def test_the_last_arguments_run_after_debounce_is_removed(project):
    task = project.deploy({"unique": "all", "debounce": 1e-6, "max_delay": 1e-6})
    task.delay("first")
    project.dispatch()
    task.delay("last")
    project.deploy({})
    project.finish()
    assert project.ran == ["last"]

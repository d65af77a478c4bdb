"""``pytest --sekali-faults``, which runs a project's tests again under faults, and reports harm.

An *extra run* repeats one test with at most one fault. An *episode* is one ``drain()``, one POST,
or one eager or direct call in that test. An *attempt* is one execution of a task or view, and its
*events* are its reads, writes, commits and outside calls. A fault strikes at one event.

``sekali.pytest_plugin`` loads this package, and production never imports it.

- ``plugin`` has pytest's hooks, ``reruns`` runs a test again, and ``report`` prints the result.
- ``search`` chooses the faults for one test, and confirms what they show.
- ``kills``, ``races`` and ``failures`` each have one ``fault``, and judge its result.
- ``recovery`` judges a call after a kill or an error.
- ``comparison`` finds the differences between two runs, and ``records`` has what it compares.
- ``run`` is the state of one extra run, and ``episodes`` makes that run's attempts.
- ``database``, ``rows``, ``cache`` and ``outside`` watch what an attempt does.
- ``stand_ins`` knows a test's mocks, and ``effects`` says what an outside call means.
- ``network`` keeps extra runs away from other servers.
- ``hooks`` replaces methods, and finds the project's code in the call stack.
"""

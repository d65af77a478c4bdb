import pkgutil
import re

from operations import states


def test_the_docstring_of_the_package_lists_each_module_once():
    listed = re.findall(r"- ``(\w+)``", states.__doc__)
    assert sorted(listed) == sorted(each.name for each in pkgutil.iter_modules(states.__path__))

"""The decorator ``@idempotent``."""

import inspect
from collections.abc import Callable, Collection
from dataclasses import replace
from functools import partial
from typing import Any, TypedDict, TypeVar, Unpack, overload

from django.http import HttpRequest
from rest_framework.views import APIView

from operations.api.keyed import sent_key
from operations.api.keyed.options import ATTRIBUTE, Options, options_for
from operations.api.keyed.request import IS_RUNNING
from operations.api.keyed.rest import RestRequest
from operations.api.keyed.schema import SchemaWithKey
from sekali import lazy

View = TypeVar("View", bound=Callable[..., Any])

_SUBMIT_VIEW = "operations.api.submit:SubmitView"
_IS_ASYNC = (
    "@idempotent cannot protect the async view {}, because Django has no async transactions. "
    "Write it with def, which works under ASGI too."
)


class _Given(TypedDict, total=False):
    required: bool
    actions: Collection[str] | None
    scope: Callable[[Any], object] | None
    key: Callable[[Any], object] | None
    atomic: bool
    header: str | None
    field: str | None


@overload
def idempotent(view: View, /, **options: Unpack[_Given]) -> View: ...
@overload
def idempotent(**options: Unpack[_Given]) -> Callable[[View], View]: ...
def idempotent(view: Any = None, /, **options: Unpack[_Given]) -> Any:
    """Make a DRF view class or an ``@api_view`` function safe to resend.

    A request with an ``Idempotency-Key`` runs once, and its repeats get the first response. The
    key, the view's rows, its durable calls and the response commit in one transaction. Subclasses
    inherit the decorator, and decorating one again overrides the options that it names.

    :param required: an unsafe request without a key gets 400
    :param actions: the names of the actions, or of an ``APIView``'s methods. The default is all
        unsafe ones, and ``[]`` exempts a subclass
    :param scope: a function of the request that names its tenant. By default,
        ``SEKALI_MIDDLEWARE`` names it
    :param header: the name of a further header that may have the key
    :param field: the name of a member of the JSON object, or of a form's field, that may have it
    :param key: a function of the request that replaces the header, and returns a string, an
        integer or None. Such a key names an event, so the content is not compared
    :param atomic: with False, no transaction is opened, and the view runs at most once unless it
        responds with 4xx. That is the default for a view marked ``non_atomic_requests``
    :raises TypeError: it is a method, a plain Django view, an async view or a ``SubmitView``
    """
    if unknown := options.keys() - _Given.__optional_keys__:
        known = ", ".join(_Given.__annotations__)
        raise TypeError(f"@idempotent has no option {min(unknown)!r}. It has {known}.")
    if view is None:
        return partial(idempotent, **options)
    cls = _class_of(view)
    inherited = getattr(cls, ATTRIBUTE, None)
    setattr(cls, ATTRIBUTE, replace(inherited or Options(), **options))
    if inherited is None:
        _intercept_dispatch(cls)
    cls.schema = SchemaWithKey(cls)
    return view


def _class_of(view: Any) -> Any:
    name = getattr(view, "__name__", repr(view))
    cls = view if isinstance(view, type) else getattr(view, "cls", None)
    if inspect.iscoroutinefunction(view) or getattr(cls, "view_is_async", False):
        raise TypeError(_IS_ASYNC.format(name))
    if not (isinstance(cls, type) and issubclass(cls, APIView)):
        if inspect.isfunction(view) and list(inspect.signature(view).parameters)[:1] == ["self"]:
            raise TypeError(
                f"@idempotent cannot decorate the method {name}(). "
                f'Put @idempotent(actions=["{name}"]) above its class.'
            )
        raise TypeError(
            f"@idempotent needs a view of Django REST framework, and {name} is none. "
            "Put it above @api_view, or above a subclass of APIView or of a ViewSet."
        )
    if hasattr(cls, "task_endpoint"):
        raise TypeError("A SubmitView takes an Idempotency-Key by itself. Remove @idempotent.")
    # ``@api_view`` makes a class for its function alone. Any other class may serve further URLs.
    if cls is APIView or not (view is cls or {"http_method_names", "schema"} <= vars(cls).keys()):
        raise TypeError(
            f"@idempotent would change every use of {cls.__name__}. "
            "Put it above your own class or a subclass, and call as_view() of that."
        )
    return cls


def _intercept_dispatch(cls: Any) -> None:
    """Give each instance a ``dispatch()`` of ours, which thus surrounds that of any subclass."""
    own_new = vars(cls).get("__new__")

    def new(subclass: Any, *args: Any, **kwargs: Any) -> Any:
        make = own_new or super(cls, subclass).__new__
        view = make(subclass) if make is object.__new__ else make(subclass, *args, **kwargs)
        if not lazy.is_instance(view, _SUBMIT_VIEW):
            view.dispatch = partial(dispatch, view)
        return view

    cls.__new__ = staticmethod(new)


def dispatch(view: Any, /, request: HttpRequest, *args: Any, **kwargs: Any) -> Any:
    """Call the view's own ``dispatch()``, under the request's key if it may have one."""
    call = partial(type(view).dispatch, view, request, *args, **kwargs)
    method = (request.method or "").lower()
    options = options_for(view, method)
    if not (options and sent_key.may_be_in(request, options)):
        return call()
    if IS_RUNNING in request.META:  # another view has passed its request on, and holds the key
        return call()
    if inspect.iscoroutinefunction(getattr(view, method)):
        raise TypeError(_IS_ASYNC.format(type(view).__name__))
    return RestRequest(view, request, options).respond(call)

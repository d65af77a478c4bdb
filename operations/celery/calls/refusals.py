"""Classifies an error from publishing as being about the broker, one queue, or one message.

A full queue is no outage, and must not hold up the other queues. A message that the broker will
never accept must not wait for ever. The causes of an error count too, since kombu wraps some errors
of a client in its own.
"""

import re
from collections.abc import Callable

from amqp import exceptions as amqp
from amqp import spec

from operations.observability.stored_text import text_of
from sekali import lazy
from sekali.error_causes import causes_of

#: The exceptions of kombu and botocore for a message that SQS will never accept. They are matched
#: by name, since boto3 may not be installed.
_PERMANENT_TYPES = {"UndefinedQueueException", "ParamValidationError"}
_PERMANENT_CODES = {
    "AccessDenied",
    "AccessDeniedException",
    "AWS.SimpleQueueService.NonExistentQueue",
    "AWS.SimpleQueueService.UnsupportedOperation",
    "InvalidMessageContents",
    "InvalidParameterValue",
    "MissingParameter",
    "QueueDoesNotExist",
}
#: AMQP's class id for the methods that open a connection. An error in one of those is about the
#: broker, and not about a queue or a message.
_CONNECTION_CLASS = 10
#: redis-py's exceptions for a read-only replica, and for a replica without its master. They are
#: matched by class, because their texts lack Redis's error code.
_OF_REPLICAS = "ReadOnlyError", "MasterDownError"
#: Matches the errors of a Redis that is full, can't save its data, or lacks its replicas. redis-py
#: has no exception classes for some of them.
_REFUSES_WRITES = re.compile(r"'maxmemory'|\b(MISCONF|NOREPLICAS|MASTERDOWN) ")


def despite_earlier(publish: Callable[[], object]) -> None:
    """Call ``publish``, and call it once more if its error may be about an earlier message.

    Without publisher confirms, RabbitMQ rejects a message by closing the channel, and the client
    notices that only at the channel's next use. The second try has a new channel, which has no
    earlier message.
    """
    try:
        publish()
    except Exception as error:
        methods = [getattr(each, "method_sig", None) for each in causes_of(error)]
        if spec.Basic.Publish not in methods:
            raise
        publish()


def is_permanent(error: BaseException) -> bool:
    """Return whether the broker will reject this message until somebody changes something."""
    return any(
        type(each).__name__ in _PERMANENT_TYPES
        or (_is_of_sqs_queue(each) and _code_of(each) in _PERMANENT_CODES)
        or (_is_of_channel(each) and isinstance(each, amqp.PreconditionFailed | amqp.AccessRefused))
        or isinstance(each, amqp.FrameSyntaxError)  # a header that AMQP cannot carry
        for each in causes_of(error)
    )


def is_outage(error: BaseException) -> bool:
    """Return whether the error is about the whole broker, so that other queues would fail too."""
    return not is_permanent(error) and not any(
        isinstance(each, amqp.MessageNacked)
        or _is_of_channel(each)
        or _is_of_sqs_queue(each)
        or "WRONGTYPE" in text_of(each)  # Redis has another key of the queue's name
        for each in causes_of(error)
    )


def refuses_writes(error: BaseException) -> bool:
    """Return whether Redis responds, but takes no writes. A failover leaves a read-only replica."""
    if any(lazy.is_instance(error, f"redis.exceptions:{name}") for name in _OF_REPLICAS):
        return True
    is_response = lazy.is_instance(error, "redis.exceptions:ResponseError")
    return is_response and bool(_REFUSES_WRITES.search(text_of(error)))


def reason(error: BaseException) -> str:
    if isinstance(error, amqp.MessageNacked):
        return "The broker has rejected the message. Its queue may be full."
    return str(error) or type(error).__name__


def _is_of_channel(error: BaseException) -> bool:
    if not isinstance(error, amqp.ChannelError):
        return False
    return bool(error.method_sig) and error.method_sig[0] > _CONNECTION_CLASS


def _is_of_sqs_queue(error: BaseException) -> bool:
    requests = "SendMessage", "CreateQueue", "GetQueueAttributes"
    # A task's error comes here too, and its own ``__getattr__`` may raise anything.
    return vars(error).get("operation_name") in requests


def _code_of(error: BaseException) -> str:
    return str(getattr(error, "response", {}).get("Error", {}).get("Code"))

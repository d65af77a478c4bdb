"""What an error while publishing says: about the broker, one queue, or one message.

A full queue is no outage, and must not hold up the others. A message that the broker will never
take must not wait for ever. The causes of an error count too, since kombu wraps some errors of a
client in its own.
"""

import re
from collections.abc import Callable

from amqp import exceptions as amqp
from amqp import spec

from operations.observability.stored_text import text_of
from sekali import lazy
from sekali.error_causes import causes_of

#: kombu's errors for SQS and botocore's. They go by name, since boto3 may not be installed.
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
#: The class of AMQP's methods that log in. An error there is about no queue and no message.
_CONNECTION_CLASS = 10
#: redis-py's errors for a replica, and for one without its master. Their texts lack the code.
_OF_REPLICAS = "ReadOnlyError", "MasterDownError"
#: Redis is full, can't save its data, or lacks its replicas. The client has no classes for some.
_REFUSES_WRITES = re.compile(r"'maxmemory'|\b(MISCONF|NOREPLICAS|MASTERDOWN) ")


def despite_earlier(publish: Callable[[], object]) -> None:
    """Call the function, and once more if its error may be about an earlier message.

    Unless it confirms each message, RabbitMQ refuses one by closing the channel, and the client
    notices that only at its next use. It then has a new channel, which has no earlier message.
    """
    try:
        publish()
    except Exception as error:
        methods = [getattr(each, "method_sig", None) for each in causes_of(error)]
        if spec.Basic.Publish not in methods:
            raise
        publish()


def is_permanent(error: BaseException) -> bool:
    """Whether the broker would refuse the same message again, until somebody changes something."""
    return any(
        type(each).__name__ in _PERMANENT_TYPES
        or (_is_of_sqs_queue(each) and _code_of(each) in _PERMANENT_CODES)
        or (_is_of_channel(each) and isinstance(each, amqp.PreconditionFailed | amqp.AccessRefused))
        or isinstance(each, amqp.FrameSyntaxError)  # a header that AMQP cannot carry
        for each in causes_of(error)
    )


def is_outage(error: BaseException) -> bool:
    """Whether the messages for other queues would fail too."""
    return not is_permanent(error) and not any(
        isinstance(each, amqp.MessageNacked)
        or _is_of_channel(each)
        or _is_of_sqs_queue(each)
        or "WRONGTYPE" in text_of(each)  # Redis has another key of the queue's name
        for each in causes_of(error)
    )


def refuses_writes(error: BaseException) -> bool:
    """Whether Redis responds, but takes no writes. A failover leaves a read-only replica."""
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

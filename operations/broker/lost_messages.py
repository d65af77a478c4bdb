"""The rule for lost messages.

A queue may be shared with other senders, so its length does not tell whether it holds a certain
message. But a queue delivers in order. A message has therefore left it when the queue is empty, or
when a worker has taken a later one. If its operation is still not claimed, it is sent again.

The message may only be waiting in a busy worker. The claim drops the duplicate, and the delay grows
with each resend, so that this costs little.
"""

from sekali.conf import conf

#: The longest delay between two resends, in seconds.
LONGEST_DELAY = 600.0


def is_lost(*, is_overdue: bool, queue_is_empty: bool, is_overtaken: bool) -> bool:
    """Whether to send again for work that is not claimed.

    :param is_overdue: the delay since the last message has passed, see :func:`next_delay`
    :param is_overtaken: a later message of the same queue has led to a claim
    """
    return is_overdue and (queue_is_empty or is_overtaken)


def next_delay(last: float = 0) -> float:
    """Seconds until a message that is sent now is overdue.

    :param last: the delay of the lost message that it replaces
    """
    first: float = conf.SEKALI_LOST_MESSAGE_AGE
    return max(first, min(2 * last, LONGEST_DELAY))

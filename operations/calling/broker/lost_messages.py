"""Decides when a call's message counts as lost, and is sent again.

A queue may be shared with other senders, so its length does not tell whether it holds a certain
message. But a queue delivers in order. A message has therefore left the queue when the queue is
empty, or when a worker has taken a later message. If the call is still not claimed then, another
message is sent.

The first message may only be waiting in a busy worker. That costs little, because only one of the
two can claim the call, and the delay grows with each resend.
"""

from sekali.conf import conf

#: The longest delay between two resends, in seconds.
LONGEST_DELAY = 600.0


def is_lost(*, is_overdue: bool, queue_is_empty: bool, is_overtaken: bool) -> bool:
    """Return whether to send another message for a call that no worker has claimed.

    :param is_overdue: the delay since the last message has passed, see :func:`next_delay`
    :param is_overtaken: a later message of the same queue has led to a claim
    """
    return is_overdue and (queue_is_empty or is_overtaken)


def next_delay(last: float = 0) -> float:
    """Return the seconds after which a message that is sent now becomes overdue.

    :param last: the delay of the lost message that the new one replaces
    """
    first: float = conf.SEKALI_LOST_MESSAGE_AGE
    return max(first, min(2 * last, LONGEST_DELAY))

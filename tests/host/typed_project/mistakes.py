"""Planted errors. A comment names the rule by which pyright must report its line."""

from jobs import add_points, count_stock, poll_feed, price, refresh_stock, remind
from views import Orders, StrictOrders, webhook

from operations.api import idempotent
from operations.celery import task_options

task_options(dependences=["supplier"])  # reportCallIssue
task_options(order="lifo")  # reportArgumentType
task_options(debounce="5")  # reportArgumentType

count_stock.delay(7)  # reportArgumentType
count_stock.delay()  # reportCallIssue
refresh_stock.delay(7)  # reportArgumentType
remind.delay("7")  # reportArgumentType
poll_feed("7")  # reportArgumentType
price(7)  # reportArgumentType
price.invalidate()  # reportCallIssue
price.ainvalidate("pen")  # reportUnusedCoroutine
add_points.enqueue(7, points="many")  # reportArgumentType

idempotent(requierd=True)  # reportCallIssue
Orders().total("7")  # reportArgumentType
StrictOrders().total("7")  # reportArgumentType
webhook.as_view()  # reportAttributeAccessIssue

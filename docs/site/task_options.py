"""What the manual says about each option of ``sekali=``. The types come from ``TaskOptions``."""

#: An option's default, its meaning, and the page that explains it.
OPTIONS = {
    "atomic": ("`False`", "Commit the task's writes together with its success", "guides/tasks"),
    "rerun_lost": ("as the task declares", "Run a lost call again", "guides/tasks"),
    "transactional": ("`True`", "Drop a call if its caller rolls back", "topics/celery"),
    "steps": ("`False`", "Skip finished steps in a later attempt", "topics/steps"),
    "retry_failed_steps": ("`False`", "Also retry steps whose error was caught", "topics/steps"),
    "cancellable": ("`False`", "Let REST clients cancel a started call", "topics/steps"),
    "resource": ("none", "What calls must not work on simultaneously", "guides/leases"),
    "concurrency": ("`1`", "How many calls may share a resource", "topics/merging"),
    "order": ('`"any"`', "The order of a resource's calls", "topics/merging"),
    "on_dead": ('`"block"`', "With `fifo`: whether a dead letter blocks", "topics/merging"),
    "unique": ("none", "Merge waiting calls that have this value", "topics/merging"),
    "debounce": ("none", "Start a `unique` call after this quiet time", "topics/merging"),
    "max_delay": ("none", "The longest delay by `debounce`", "topics/merging"),
    "expires": ("none", "Cancel a call that is this late", "topics/merging"),
    "rate": ("none", 'A limit for all workers, such as `"10/min"`', "topics/merging"),
    "rate_key": ("none", "Give each value the whole `rate`", "topics/merging"),
    "dependencies": ("none", "Wait while these services are down", "topics/services"),
    "invalidates": ("none", "The cached values that a call changes", "topics/cache"),
    "personal": ("none", "Parameters whose values are hidden", "operators"),
    "critical": ("`False`", "Keep running under `tasks pause --all`", "runbook/pause"),
    "keep_arguments": ("`False`", "Keep a successful call's arguments", "guides/going-live"),
    "retention": ("`SEKALI_OPERATION_RETENTION`", "How long an ended call is kept", "guarantees"),
    "key_retention": ("`SEKALI_KEY_RETENTION`", "How long its key is kept", "guarantees"),
    "dead_letter_retention": ("none", "Discard open dead letters at this age", "guarantees"),
}

"""Gives a ``Pause`` to each control that is paused, or resumes at a rate, without one.

Releases up to 0.7 wrote only the controls. Where controls and pauses disagree, the controls win.
"""

import hashlib
import json
import math
from collections.abc import Iterable
from typing import Any

from django.db import migrations

from sekali.migration import PostgresMigration

QUEUE = "queue "


def key_of(pattern: str) -> str:
    return f"pause {hashlib.sha256(json.dumps([pattern]).encode()).hexdigest()[:16]}"


def made_as(control: Any) -> tuple[str, list[str]]:
    """Return the key and the patterns of a control's pause, whose name is only their digest."""
    label = control.kind.removeprefix("celery:")
    if control.kind.startswith(QUEUE) or control.pause_name.startswith(QUEUE):
        return control.pause_name or control.kind, []
    if control.pause_name in ("", key_of(label), key_of(control.kind)):
        return key_of(label), [label]
    return control.pause_name, []


def sum_up(control: Any, pauses: Iterable[Any]) -> None:
    """Set the control's pause and resume rate to the combined effect of these pauses."""
    own = [each for each in pauses if control.kind in each.holds + each.slows]
    holding = [each for each in own if control.kind in each.holds]
    rates = [(each.resume_rate, each.key) for each in own if each.resume_rate]
    rate, key = min(rates, default=(None, ""))
    since, usual = control.resumed_at, control.usual_rate if control.resumed_at else control.rate
    control.rate, control.usual_rate, control.resumed_at = usual, None, None
    control.paused = bool(holding)
    control.paused_until, control.resume_rate, control.pause_name = None, None, ""
    if holding:
        last = max(holding, key=by_end)
        control.paused_until, control.resume_rate = last.paused_until, rate
        control.pause_name = last.key
    elif since and rate and rate < (usual or math.inf):
        control.rate, control.usual_rate, control.resumed_at = rate, usual, since
        control.resume_rate, control.pause_name = rate, key


def by_end(pause: Any) -> tuple[float, str]:
    return pause.paused_until.timestamp() if pause.paused_until else math.inf, pause.key


def release(pause: Any, paused: set[str]) -> None:
    """Free the controls that are not paused. A queue that was resumed frees all of its pause."""
    if resumed := set(pause.holds) - paused:
        pause.holds = [] if pause.key in resumed else sorted(set(pause.holds) - resumed)
        if pause.holds:
            pause.patterns += [f"except {name}" for name in sorted(resumed)]
        else:
            pause.paused_until = None


def add_pauses(apps: Any, schema_editor: Any) -> None:
    Pause = apps.get_model("operations", "Pause")
    KindControl = apps.get_model("operations", "KindControl")
    alias = schema_editor.connection.alias
    schema_editor.execute("SELECT pg_advisory_xact_lock(hashtext('sekali.pauses'))")
    rows = KindControl.objects.using(alias).order_by("kind")
    controls = list(rows.exclude(paused=False, resumed_at=None).select_for_update())
    pauses = {pause.key: pause for pause in Pause.objects.using(alias)}
    for pause in pauses.values():
        release(pause, {control.kind for control in controls if control.paused})

    for control in controls:
        key, patterns = made_as(control)
        own = [each for each in pauses.values() if control.kind in each.holds + each.slows]
        ends = {(each.key, each.paused_until) for each in own if control.kind in each.holds}
        if control.paused and (control.pause_name, control.paused_until) not in ends:
            pause = pauses.setdefault(key, Pause(key=key, patterns=patterns))
            pause.holds = sorted({*pause.holds, control.kind})
            pause.slows = sorted(set(pause.slows) - {control.kind})
            pause.paused_until = control.paused_until
            pause.resume_rate = control.resume_rate or pause.resume_rate
        elif control.resumed_at and not any(each.resume_rate for each in own):
            pause = pauses.setdefault(key, Pause(key=key, patterns=patterns))
            pause.slows = sorted({*pause.slows, control.kind})
            pause.resume_rate = pause.resume_rate or control.resume_rate

    for pause in pauses.values():
        pause.save(using=alias)
    for control in controls:
        sum_up(control, pauses.values())
        control.save(using=alias)


class Migration(PostgresMigration):
    dependencies = [("operations", "0092_credentials")]

    operations = [migrations.RunPython(add_pauses, migrations.RunPython.noop)]

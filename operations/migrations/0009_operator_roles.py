"""Creates the groups "viewer", which may read, and "operator", which may also act.

No later migration grants anything: by then a group of that name may be the project's own.
"""

from typing import Any

from django.apps import apps as installed
from django.db import migrations

from sekali.conf import conf
from sekali.migration import PostgresMigration

VIEW = {
    "deadletter": [("view_deadletter", "Can view dead letter")],
    "lettergroup": [("view_lettergroup", "Can view dead letter group")],
    "replayrun": [("view_replayrun", "Can view replay run")],
    "operation": [("view_operation", "Can view operation")],
    "kindcontrol": [("view_kindcontrol", "Can view kind control")],
    "schedule": [("view_schedule", "Can view schedule")],
    "auditentry": [("view_auditentry", "Can view audit entry")],
}
OPERATE = {
    "operation": [
        ("run_operation", "Can run operations now"),
        ("cancel_any_operation", "Can cancel operations of others"),
        ("signal_operation", "Can send signals to operations"),
        ("rerun_operation", "Can run ended operations again"),
    ],
    "worker": [("terminate_operation", "Can terminate running operations")],
    "requests": [("settle_request", "Can free or check requests with an unknown outcome")],
    "schedule": [("change_schedule", "Can change schedule")],
    "deadletter": [
        ("replay_deadletter", "Can replay dead letters"),
        ("discard_deadletter", "Can discard dead letters"),
        ("view_sensitive", "Can see personal data of operations and dead letters"),
    ],
    "lettergroup": [("change_lettergroup", "Can change dead letter group")],
    "kindcontrol": [("change_kindcontrol", "Can change kind control")],
}


def create_groups(apps: Any, schema_editor: Any) -> None:
    if not conf.SEKALI_CREATE_GROUPS:
        return
    # Use the migration's own database. A router could send reads to a replica, which can't see this
    # transaction.
    alias = schema_editor.connection.alias
    viewing = _permissions(apps, alias, VIEW)
    operating = _permissions(apps, alias, OPERATE)
    for name, permissions in (("viewer", viewing), ("operator", viewing + operating)):
        group = _group(apps, alias, name)
        for permission in permissions:
            group.permissions.through.objects.using(alias).get_or_create(
                group_id=group.pk, permission_id=permission.pk
            )


def _group(apps: Any, alias: str, name: str) -> Any:
    """Create the group, under a name such as "sekali viewer" if ``name`` is taken.

    The members of a project's existing group must not gain Sekali's permissions.
    """
    groups = apps.get_model("auth", "Group").objects.using(alias)
    if groups.filter(name=name).exists():
        name = f"sekali {name}"
    return groups.get_or_create(name=name)[0]


def _permissions(apps: Any, alias: str, wanted: dict[str, list[tuple[str, str]]]) -> list[Any]:
    """Get or create these permissions, which Django would create only after all migrations."""
    content_type = apps.get_model("contenttypes", "ContentType").objects.using(alias)
    permission = apps.get_model("auth", "Permission").objects.using(alias)
    found = []
    for model, permissions in wanted.items():
        type_of_model, _ = content_type.get_or_create(app_label="operations", model=model)
        for codename, name in permissions:
            found.append(
                permission.get_or_create(
                    content_type_id=type_of_model.pk, codename=codename, defaults={"name": name}
                )[0]
            )
    return found


class Migration(PostgresMigration):
    dependencies = [("operations", "0008_dead_letter_counts")]

    # Create groups only with Django's auth app. A project may have its own users and permissions
    # instead, even in an app with the label "auth".
    if installed.is_installed("django.contrib.auth"):
        dependencies += [
            ("auth", "0012_alter_user_first_name_max_length"),
            ("contenttypes", "0002_remove_content_type_name"),
        ]
        # A rollback leaves the groups in place, since they may have members.
        operations = [migrations.RunPython(create_groups, migrations.RunPython.noop)]

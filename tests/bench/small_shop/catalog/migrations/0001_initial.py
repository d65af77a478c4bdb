"""Adds the models in one step and without tables, so that their cost doesn't hide Sekali's."""

from django.apps import apps
from django.db import migrations
from django.db.migrations.state import ModelState


class AddModels(migrations.RunSQL):
    def state_forwards(self, app_label, state):
        vars(state).pop("apps", None)
        for model in apps.get_app_config(app_label).get_models():
            state.add_model(ModelState.from_model(model))


class Migration(migrations.Migration):
    dependencies = (("auth", "0012_alter_user_first_name_max_length"),)
    operations = (AddModels(migrations.RunSQL.noop),)

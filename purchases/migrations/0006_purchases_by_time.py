from django.db import migrations, models

from sekali.concurrent_index import AddIndexConcurrently


class Migration(migrations.Migration):
    atomic = False
    dependencies = [("purchases", "0005_payer")]

    operations = [
        AddIndexConcurrently(
            "purchase", models.Index(fields=["created_at"], name="purchases_by_time")
        )
    ]

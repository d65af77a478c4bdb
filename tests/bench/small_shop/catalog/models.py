from django.db import models

for number in range(150):
    fields = {f"text_{each}": models.TextField() for each in range(8)}
    owner = models.ForeignKey("auth.User", models.CASCADE)
    type(f"Item{number}", (models.Model,), {"__module__": __name__, "owner": owner, **fields})

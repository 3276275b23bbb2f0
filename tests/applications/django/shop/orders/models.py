from django.db import models


# deployments.sh appends a field for each version, so a query fails if that version's migration is missing.
class Order(models.Model):
    token = models.TextField(unique=True)

import uuid

from django.db import models
from django.utils.functional import cached_property


class Author(models.Model):
    name = models.TextField()

    @cached_property
    def drafts(self):
        return self.book_set.filter(title="draft")


class Profile(models.Model):
    author = models.OneToOneField(Author, models.CASCADE)
    api_key = models.TextField(default="key")
    _password = models.TextField(default="hunter2")

    def close(self):
        self.delete()


class Tag(models.Model):
    name = models.TextField()


class Book(models.Model):
    id = models.UUIDField(primary_key=True, default=uuid.uuid4)
    author = models.ForeignKey(Author, models.CASCADE)
    tags = models.ManyToManyField(Tag)
    title = models.TextField()
    facts = models.JSONField(default=dict)
    cover = models.FileField()
    price = models.DecimalField(max_digits=5, decimal_places=2, default=1)
    added = models.DateTimeField(auto_now_add=True)

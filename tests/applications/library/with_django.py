import os
from contextlib import contextmanager

import django
import pytest
import tenure
from django.apps import apps
from django.conf import settings
from django.core.exceptions import ValidationError
from django.core.files.base import ContentFile
from django.db import connection, models
from django.db.models import Count, Prefetch
from django.urls import reverse_lazy
from django.utils.functional import SimpleLazyObject
from django.utils.text import format_lazy
from django.utils.translation import gettext_lazy
from tenure._inspection.codec import codec
from tenure._inspection.codec.exceptions import encode_error

from tests.applications.library.serving import post, serve

DATABASE = {"ENGINE": "django.db.backends.sqlite3", "NAME": "library.db"}
settings.configure(INSTALLED_APPS=[__package__], DATABASES={"default": DATABASE}, MEDIA_ROOT=os.getcwd())
django.setup()
Author, Profile, Tag, Book = MODELS = list(apps.get_models())


@contextmanager
def no_queries():
    seen = []
    with connection.execute_wrapper(lambda execute, sql, *rest: seen.append(sql) or execute(sql, *rest)):
        yield
    assert not seen, seen


@tenure.effect
def create():
    post("/effect")
    with connection.schema_editor() as editor:
        for model in MODELS:
            editor.create_model(model)
    author = Author.objects.create(name="Ann")
    tag = Tag.objects.create(name="new")
    for title in ("a", "b"):
        cover = ContentFile(b"picture", f"{title}.png")
        Book.objects.create(author=author, title=title, facts={"pages": [1]}, cover=cover).tags.add(tag)
    Book.objects.create(author=Author.objects.create(name="Bob"), title="c")
    return Profile.objects.create(author=author)


def query():
    books = Book.objects.order_by("title")
    ann = Author.objects.filter(name="Ann")
    cached = ann.get()
    assert cached.drafts is not None
    return {
        "cached": cached,
        "joined": list(books.select_related("author__profile").annotate(count=Count("tags"))),
        "prefetched": ann.prefetch_related("book_set__tags").get(),
        "reverse": Tag.objects.prefetch_related(Prefetch("book_set", books.order_by("-title"))).get(),
        "ordered": ann.prefetch_related(Prefetch("book_set", books.reverse().select_related("author"))).get(),
        "listed": ann.prefetch_related(Prefetch("book_set", books.filter(title="b"), to_attr="some")).get().some,
        "deferred": books.only("title").first(),
        "peers": list(books.fetch_mode(models.FETCH_PEERS) if django.VERSION >= (6, 1) else books.all()),
        "unsaved": Tag(name="old"),
        "values": list(books.values()),
        "named": [books.values_list(*names, named=True)[0] for names in (("id", "title"), ("title",))],
    }


@tenure.step
def load(get):
    post("/step")
    return FOUND.pop(get)


FOUND = {}


def describe(found):
    book = found["joined"][0]
    assert book.author.profile.author is book.author
    assert all(each.author is found["prefetched"] for each in found["prefetched"].book_set.all())
    return [
        (book.pk, book.facts, book.price, book.added, book.count, book.cover, book.author.profile.api_key),
        [(each.title, [tag.name for tag in each.tags.all()]) for each in found["prefetched"].book_set.all()],
        [each.title for name in ("reverse", "ordered") for each in found[name].book_set.all()],
        found["listed"][0].author.some,
        sorted(found["deferred"].get_deferred_fields()),
        found["values"],
        [each._asdict() for each in found["named"]],
    ]


def check_rejections():
    filtered = Prefetch("book_set", Book.objects.filter(title="a"))
    unstored = [Book.objects.all(), Book.objects.values("id"), Book.objects.raw("select 1"), Book.objects]
    unstored += [model.objects.prefetch_related(filtered).first() for model in (Author, Tag)]
    for value in [*unstored, Book(cover=ContentFile(b"not uploaded", "x.png"))]:
        FOUND["rejected"] = value
        with no_queries():
            assert load("rejected") is value
    error = ValueError("no books")
    error.__cause__ = LookupError("none")
    error.__cause__.books = Book.objects.all()
    with no_queries():
        assert encode_error(error)


def check_lazy_values():
    text = gettext_lazy("Hello")
    loaded = SimpleLazyObject(lambda: "Hello")
    assert loaded == text
    for lazy in (text, reverse_lazy("home"), format_lazy("{}", 1), loaded, SimpleLazyObject(Tag.objects.first)):
        for value in (lazy, {"a": lazy}, Tag(name=lazy)):
            with no_queries(), pytest.raises(TypeError, match="cannot be stored"):
                codec.encode(value)
    assert codec.encode(text, database_objects=False), "it still identifies a call"
    stored = str(encode_error(ValidationError(text)))
    assert "Hello" in stored and "__proxy__" not in stored


def handler(run):
    profile = create()
    if run.attempt == 1:
        FOUND["all"] = query()
        assert FOUND["all"]["joined"][0].cover.name == "a.png"
    with no_queries():
        found = load("all")
        post("/seen", describe(found))

    assert list(found["ordered"].book_set.values_list("title", flat=True)) == ["b", "a"]
    assert [each.author.name for each in found["peers"]] == ["Ann", "Ann", "Bob"]
    assert found["cached"].drafts.count() == 0
    book = found["joined"][0]
    book.facts["pages"].append(2)
    found["deferred"].title = "changed"
    for model in (book, found["deferred"], found["unsaved"], profile):
        model.save()
    book = Book.objects.get(title="changed")
    with book.cover.open() as cover:
        assert (book.facts, cover.read()) == ({"pages": [1, 2]}, b"picture")
    assert (Book.objects.count(), Tag.objects.count(), Profile.objects.get()._password) == (3, 2, "hunter2")
    assert b"hunter2" not in codec.encode(Profile.objects.get())
    check_older_form()
    check_rejections()
    check_lazy_values()


def check_older_form():
    """Before Django 6.1, a simple model is stored as an ordinary instance. That form is read after an upgrade too."""
    stored = (
        b'tenure-value:1:[[["django.db.models.base","ModelState"],["tests.applications.library.models","Tag"]],'
        b'["instance",1,"object",["list"],{"_state":["instance",0,"object",["list"],{"adding":false,"db":"default"}],'
        b'"id":1,"name":"new"}]]'
    )
    codec.decode(stored).save()
    assert (codec.encode(Tag.objects.get(pk=1)) == stored) == (django.VERSION < (6, 1))


serve(handler)

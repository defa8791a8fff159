"""The views of Flask and Django under ``idempotent``."""

import asyncio
import io
import sys
from http import HTTPStatus
from types import ModuleType

import flask
import pytest
import tenure

from tests.support.routes import POLICIES, Routes


@pytest.fixture(params=POLICIES, ids=str)
def routes(request, address):
    agent = tenure.Agent("shop", address=address)
    yield Routes(agent, **request.param)
    asyncio.run(agent.close())


def with_cookies(response):
    response.set_cookie("a", "x; y", httponly=True, max_age=60, samesite="Lax")
    response.set_cookie("b", "2")
    return response


FLASK = {
    "text": lambda: ("try later", 500),
    "words": lambda: ({"error": "later"}, "503 Try Later", {"Retry-After": "5"}),
    "enum": lambda: (flask.jsonify(error="who"), HTTPStatus.UNAUTHORIZED),
    "inner": lambda: (flask.Response("later", 500), {"Retry-After": "5"}),
    "object": lambda: flask.Response("later", 429),
    "ok": lambda: ({"ok": True}, HTTPStatus.CREATED, [("Link", "a"), ("Link", "b")]),
    "headers": lambda: ("ok", {"Link": "a"}),
    "overridden": lambda: (with_cookies(flask.Response(b"\xff", 500)), 202, {"Link": "a"}),
    "redirect": lambda: flask.redirect("/thanks"),
    "stream": lambda: flask.Response(each for each in "ab"),
    "file": lambda: flask.send_file(io.BytesIO(b"ab"), mimetype="text/plain"),
}


@pytest.mark.parametrize("kind", ["sync", "async"])
def test_flask_views(routes, kind):
    app = flask.Flask("shop")
    app.testing = True

    def plain(answer, key):
        routes.runs[key] += 1
        return FLASK[answer]()

    async def awaited(answer, key):
        return plain(answer, key)

    def post(path):
        response = app.test_client().post(path)
        return response.status_code, sorted(response.headers), response.data

    app.post("/<answer>/<key>")(routes.once(plain if kind == "sync" else awaited))
    routes.post = post
    for answer, status in {"text": 500, "words": 503, "enum": 401, "inner": 500, "object": 429}.items():
        routes.check_failed(f"/{answer}", status)
    for answer, status in {"ok": 201, "headers": 200, "overridden": 202, "redirect": 302}.items():
        routes.check_stored(f"/{answer}", status)
    routes.check_streamed("/stream", b"ab")
    routes.check_streamed("/file", b"ab")


def test_pair_outside_a_request_is_data(address):
    agent = tenure.Agent("shop", address=address)
    charge = agent.idempotent(key=lambda: "pair")(lambda: ("receipt", 500))
    assert [charge(), charge()] == [["receipt", 500]] * 2
    asyncio.run(agent.close())


@pytest.mark.parametrize("kind", ["sync", "async"])
def test_django_views(routes, kind, monkeypatch):
    import django
    from django import http
    from django.conf import settings
    from django.template import Context, Engine
    from django.template.response import SimpleTemplateResponse
    from django.test import Client, override_settings
    from django.urls import path

    if not settings.configured:
        settings.configure()
        django.setup()

    class Page:
        def render(self, context, request):
            return Engine().from_string("Hello {{ name }}").render(Context(context))

    answers = {
        "error": lambda: http.HttpResponseServerError("later"),
        "json": lambda: http.JsonResponse({"error": "who"}, status=403),
        "failed-page": lambda: SimpleTemplateResponse(Page(), {}, status=503),
        "cookies": lambda: with_cookies(http.JsonResponse({"ok": True}, status=201, headers={"Link": "a"})),
        "redirect": lambda: http.HttpResponseRedirect("/thanks"),
        "page": lambda: SimpleTemplateResponse(Page(), {"name": "Zoë"}),
        "stream": lambda: http.StreamingHttpResponse(each for each in "ab"),
        "file": lambda: http.FileResponse(io.BytesIO(b"ab")),
    }

    def plain(request, answer, key):
        routes.runs[key] += 1
        return answers[answer]()

    async def awaited(request, answer, key):
        return plain(request, answer, key)

    def post(url):
        response = Client().post(url)
        return response.status_code, (dict(response.headers), response.cookies.output()), response.getvalue()

    urls = ModuleType("route_urls")
    urls.urlpatterns = [path("<answer>/<key>", routes.once(plain if kind == "sync" else awaited))]
    monkeypatch.setitem(sys.modules, "route_urls", urls)
    routes.post = post
    with override_settings(ROOT_URLCONF="route_urls", ALLOWED_HOSTS=["testserver"], MIDDLEWARE=[]):
        for answer, status in {"error": 500, "json": 403, "failed-page": 503}.items():
            routes.check_failed(f"/{answer}", status)
        routes.check_stored("/cookies", 201)
        routes.check_stored("/redirect", 302)
        assert routes.check_stored("/page", 200)[2] == "Hello Zoë".encode()
        routes.check_streamed("/stream", b"ab")
        routes.check_streamed("/file", b"ab")

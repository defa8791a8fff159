"""FastAPI's routes under ``idempotent``."""

from pathlib import Path

import pytest
import tenure
from fastapi import FastAPI, Response
from fastapi.responses import FileResponse, JSONResponse, RedirectResponse, StreamingResponse
from fastapi.testclient import TestClient
from starlette.background import BackgroundTask
from tenure import testing

from tests.support.routes import POLICIES, Routes

TASKS = []


def make_answer(answer, key, given):
    if answer.isdigit():
        return JSONResponse({"key": key}, int(answer))
    if answer == "given":
        given.status_code = 500
        return {"error": "try later"}
    if answer == "cookies":
        response = Response(b"\xff\0", 201, media_type="image/png", background=BackgroundTask(TASKS.append, key))
        response.set_cookie("a", "1", httponly=True)
        response.set_cookie("b", "2")
        return response
    return {
        "empty": Response(status_code=204),
        "redirect": RedirectResponse("/thanks"),
        "data": {"status_code": 500, "headers": {}},
        "stream": StreamingResponse(iter([b"a", b"b"])),
        "failed-stream": StreamingResponse(iter([b"a"]), 500),
        "file": FileResponse(__file__),
    }[answer]


@pytest.fixture(scope="module")
def address():
    with testing.sidecar() as sidecar:
        yield sidecar.address


@pytest.fixture(params=POLICIES, ids=str)
def routes(request, address):
    routes = Routes(tenure.Agent("shop", address=address), **request.param)
    app = FastAPI(lifespan=routes.agent.lifespan)

    @app.post("/sync/{answer}/{key}")
    @routes.once
    def plain(answer: str, key: str, given: Response) -> Response:
        routes.runs[key] += 1
        return make_answer(answer, key, given)

    @app.post("/async/{answer}/{key}")
    @routes.once
    async def awaited(answer: str, key: str, given: Response):
        routes.runs[key] += 1
        return make_answer(answer, key, given)

    def post(path):
        response = web.post(path)
        return response.status_code, response.headers.multi_items(), response.content

    routes.post = post
    with TestClient(app, follow_redirects=False) as web:
        yield routes


@pytest.mark.parametrize("kind", ["sync", "async"])
def test_error_status_is_no_success(routes, kind):
    for status in (400, 429, 500, 503):
        routes.check_failed(f"/{kind}/{status}", status)
    routes.check_failed(f"/{kind}/given", 500)
    routes.check_failed(f"/{kind}/failed-stream", 500)


@pytest.mark.parametrize("kind", ["sync", "async"])
def test_duplicate_gets_the_same_answer(routes, kind):
    for answer, status in {"200": 200, "empty": 204, "redirect": 307, "data": 200}.items():
        routes.check_stored(f"/{kind}/{answer}", status)
    TASKS.clear()
    _, headers, body = routes.check_stored(f"/{kind}/cookies", 201)
    assert [name for name, _ in headers].count("set-cookie") == 2
    assert (body, len(TASKS)) == (b"\xff\0", 1)
    routes.check_streamed(f"/{kind}/stream", b"ab")
    routes.check_streamed(f"/{kind}/file", Path(__file__).read_bytes())

"""The guide's recipe for files that are too large to be a result."""

from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import pytest
from tenure import testing

from tests.client.durable.support import approve_all, fail_first, triggered
from tests.docs.page import block
from tests.docs.snippet import execute

IMAGES = [letter * 1_400_000 for letter in (b"a", b"b")]


@pytest.fixture
async def program(tmp_path, monkeypatch):
    monkeypatch.setenv("SHARED_FILES", str(tmp_path))
    source = block("guide/steps-and-effects.md", "SHARED_FILES")
    return await execute(source, generate_image=Mock(side_effect=IMAGES), send_email=Mock())


@pytest.mark.process
async def test_image_is_generated_once(program):
    def handler(run):
        image = program.draw("a cat")
        fail_first(run)
        program.send("ann", image)

    with testing.sidecar() as sidecar:
        async with triggered(sidecar.address, handler) as job:
            await approve_all(job)
            await job.reaches("SUCCEEDED")
    program.generate_image.assert_called_once()
    program.send_email.assert_called_once_with("ann", IMAGES[0])


async def test_concurrent_writers_read_their_own_image(program):
    def round_trip(image):
        return (program.FILES / program.store(image)).read_bytes() == image

    with ThreadPoolExecutor(8) as pool:
        assert all(pool.map(round_trip, IMAGES * 4))
    assert len(list(program.FILES.iterdir())) == 2

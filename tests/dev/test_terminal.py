"""A replica and the cluster write to one screen."""

import pytest

from sidecar.dev.terminal import ERASE_LINE, PROMPT_BYTES_MAX, SharedScreen


@pytest.mark.parametrize(
    ("output", "can_erase", "added"),
    [
        ([b"done\n"], True, b"note\n"),
        ([b"here\n(Pdb) ", b"p to"], True, ERASE_LINE + b"note\n(Pdb) p to"),
        ([b"(Pdb) "], False, b"\nnote\n(Pdb) "),
        ([b"(Pdb) ", b""], True, b"\nnote\n"),
        ([b"." * PROMPT_BYTES_MAX] * 10, True, b"\nnote\n"),
    ],
)
def test_prompt_stays_below_the_clusters_lines(output, can_erase, added):
    written = bytearray()
    screen = SharedScreen(written.extend, can_erase=can_erase)
    for each in output:
        screen.show(each)
    with screen.above_prompt():
        written += b"note\n"
    assert written == b"".join(output) + added

"""The logs and snapshots of each release, read for ever: an entry means what it meant when it was written.

When this fails, the change behind it would make the nodes of a cluster disagree while it is being upgraded. Such a
change needs a new command, or a new field with a default under which old entries do what they did. history.py adds
the files of a release.
"""

from __future__ import annotations

from typing import NamedTuple

import msgspec
import pytest

from sidecar.core.kernel.events import Kind
from sidecar.core.kernel.results import Reason
from sidecar.core.machine import Machine
from tests.core.derived import check_derived
from tests.core.history import DATA, Batch, replay


class Expected(NamedTuple):
    digest: str
    revision: int
    last_token: int


RELEASES = {
    "0_1": Expected("e14357bcb523a2af65e52dd5fd02af92d9fb062eef417aabc8b1a58652860340", 1477, 240),
    "0_1_jobs": Expected("ad915ea702937ea5991ceb9a391fbba5898aba2bdad72ad748fe5976823fa3d2", 3922, 291),
    "0_2": Expected("972eef869ce7d4629009d95e9f0f5b6b4a32ee4dafa5b1a680a1e7793dffbfd6", 1477, 240),
    "0_2_jobs": Expected("23903a42be71f8714c40c1b49f5def975c193628801ad9c5297e4276d42737b8", 3302, 234),
    "0_2_budgets": Expected("750050681e8099b5ec8d9e23322ddfe9aeef06ca4b9061a0912e3ad4e3726f57", 380, 55),
    "0_2_limits": Expected("fb7dff29c9704fe918b715701585b89ce04a66c173882383ae23a06b0ab8f640", 771, 97),
    "0_3": Expected("571de0bd23a77e811e966b493d464ca5d58e5bc3b9159c12361c539e87dec97f", 1477, 240),
    "0_3_jobs": Expected("aec38d6fbf05bc111c4b0979db283fff186cc52581c97555ad0394b1aadce407", 3223, 220),
    "0_3_budgets": Expected("65e9061a2cf9ac8fb10e4b65d1bcfb516a357cdce4b434b5968040304b1ff9c4", 375, 49),
    "0_3_limits": Expected("584845a0df32f4386fba5bec6e553d2c9a9b7562b3347eea5f0087309caf2aeb", 642, 69),
    "0_3_effects": Expected("111447bfd0c50741c0c79022dc84ccb5e6453109d0db21231deda3e9c135abf5", 538, 53),
    "0_4": Expected("be2aea9bf1d529ff5dfed7c209d626842905e6e353e787c5993099c2b3d69606", 1477, 240),
    "0_4_jobs": Expected("8975749cafc5c174a80af8cfd42b8d6f5514ecd2b14f1dd4f91a57075f5c3049", 3222, 211),
    "0_4_budgets": Expected("43f745ed71ea66c1e2b07f59172ad106d97f70f8e8617d4dbe3b2e9ff890d033", 465, 58),
    "0_4_limits": Expected("cf1cfe20147c2ecf051bb6a0d5625f4efb69e354f7d3183dc8430ed12be0b452", 642, 69),
    "0_4_effects": Expected("f535557e471a0cea10d15a1e9b05982bd76fafecc52bbb4a70db1163e0fa829e", 526, 60),
    "0_5": Expected("d5ccbcb4a1945eec2a1531b175c4ad456ae56debd8404dfc9f094b6ec8ccb5ce", 1477, 240),
    "0_5_jobs": Expected("de4da86e0211067851edb95c0b419a00063c15dfa3f5b200450e94e5c40a9384", 3162, 211),
    "0_5_budgets": Expected("7628f98f33affd195eae7a4ab3bd02b27054ae915c093ef42e146e421eb4d006", 494, 58),
    "0_5_limits": Expected("c6ce9c8ce79b59c90fcf8ded3eecc6cb955f468361b72ffa0bad9758c44a4066", 642, 69),
    "0_5_effects": Expected("02a0ca41bd0758ef7c7fcecdbf575a76f71de27b85b1bc8cdc0bd244fcdd708e", 526, 60),
    "0_6": Expected("54de1af07947c4fab238023f214f0772ed44aed8921b64783d3947fbc73b5da5", 1309, 204),
    "0_6_jobs": Expected("8a5573113f48bd3065e8b5fde6d9bc6b8fcbf8435023072fb4a6beee564e9833", 3162, 211),
    "0_6_budgets": Expected("6eb340d104face88da7a31d4e08ef6ede6e86b36bd0c7d05359c3fae36e3f98f", 581, 77),
    "0_6_limits": Expected("f127821442876cc9be2ef3e7624ccffd6f84d750765f2e0360db9031ef18f125", 767, 95),
    "0_6_effects": Expected("812a4f2bb7a6227647f5feda72506ac28e295a784ee921014c66e2515cf5c998", 805, 81),
    "0_7": Expected("e0da9703efe9027d995b05d4046971c77f44f519ee731f5f4e8c8d2bae242b98", 1309, 204),
    "0_7_jobs": Expected("968cb52d2e086dcc383d63e306ca01372a1a29a2d141284151ba0a8fddaae0fe", 3165, 210),
    "0_7_budgets": Expected("97d4c25aa24b3689ccd40c22e6a87ef99033a39bfdef9ca250635a3dda43acde", 496, 63),
    "0_7_limits": Expected("19973e5f6c111a5bfbd73988b17fffefdb9fea5c56020ed9249462064807ba95", 848, 112),
    "0_7_effects": Expected("d10432018f8f904b6b6a8361f9b8c0b9a25bd8b4e3008e3be42ca0599e509128", 731, 75),
    "0_8": Expected("d79a2169ef045f2c056226a55d15bd6d17be908fd02484987410c6cc1e595057", 1309, 204),
    "0_8_jobs": Expected("b0b3fd1e17df0fea7e15f0f992ab665a0fbb1c5061da14a94c2c576ecb509fc1", 3165, 210),
    "0_8_budgets": Expected("73674ba68062f15366090f3e53e2e6dbe79da0498d2a0e41cab92278155d705c", 455, 57),
    "0_8_limits": Expected("a0ac77133aaa8a3d70c6ca6501f5a5869174460a44b190e98740cb10b5f93a54", 806, 88),
    "0_8_effects": Expected("64e7a93bc407a592a4d1aba3fb23179f62a6c700c4e21b710131ae3cc63c143b", 696, 81),
    "0_9": Expected("56e747fc147ed52d21be5264b3dcc10836d97eaed4641c8b7e8a4ee741c50c03", 1309, 204),
    "0_9_jobs": Expected("6329e51aa1b0ffb4ad33d96e516e90d23a04b75547ad2d1fbfe857fc261e1973", 3165, 210),
    "0_9_budgets": Expected("e5347ac1dbdd9566dae83395e80ea8bb5b5349e19c71eb0c74387e6afbecaae5", 455, 57),
    "0_9_limits": Expected("d1cd067cef730bdb3c78c6eb66f1d7ce2abd1a4a7703c8b8039802c7334fdd55", 806, 88),
    "0_9_effects": Expected("adb8d5e22e8a6115fcec94f30df48d7812a1e28e7d50ced5d1e94387fd097433", 696, 81),
    "0_10": Expected("64212177a607c578ad9772c49ec1dc595703cf111c4e10bb58f4e03b2b3ac917", 1309, 204),
    "0_10_jobs": Expected("95a6a1690d2e6e58e5db8ebc3c2ac8fb57c7518de1e2cccf41cf72b11af7cc84", 3166, 210),
    "0_10_budgets": Expected("21720a022b6c2add045b8c4113888372bc2e8f338d1d6b03d8912bbf29fd00ef", 498, 50),
    "0_10_limits": Expected("3d1e90580473c7195524bff1d7fdfeaad92a74eeaf24177a28a2b909b4e34fdd", 769, 99),
    "0_10_effects": Expected("f7ed03436a9cea1dd740410428c0d94f1b5558809375e1597dae4b7474a66848", 515, 60),
}


# Reasons that occur in no recorded log.
UNRECORDED = {
    Reason.RUN_ACTIVE,
    Reason.JOB_IN_DOUBT,
    Reason.EFFECT_CLAIMED,
    Reason.CHECKPOINT_SUPERSEDED,
    Reason.ELECTION_IN_USE,
    Reason.ELECTION_NOT_FOUND,
    Reason.APPROVAL_NOT_FOUND,
    Reason.OCCURRENCE_PROTECTED,
    Reason.JOB_PROTECTED,
    Reason.BUDGET_IN_USE,
    Reason.BUDGET_NOT_FOUND,
    Reason.SWITCH_PROTECTED,
    Reason.TOKEN_AMBIGUOUS,
    Reason.TOKEN_EXISTS,
    Reason.TOKEN_NOT_FOUND,
}


@pytest.mark.gate
@pytest.mark.parametrize("release", RELEASES)
def test_released_log_replays_to_recorded_digest(release: str) -> None:
    machine = replay((DATA / f"history_{release}.bin").read_bytes())
    assert Expected(machine.digest(), machine.revision, machine.last_token) == RELEASES[release]
    check_derived(machine)


@pytest.mark.parametrize("release", RELEASES)
def test_released_snapshot_restores_to_recorded_digest(release: str) -> None:
    machine = Machine()
    machine.restore((DATA / f"snapshot_{release}.bin").read_bytes())
    assert Expected(machine.digest(), machine.revision, machine.last_token) == RELEASES[release]


@pytest.mark.gate
def test_recorded_logs_cover_all_events_and_reasons() -> None:
    """Together: every kind of event, and every reason to refuse but a full state."""
    kinds: list[Kind] = []
    reasons: list[Reason | None] = []
    for release in RELEASES:
        machine = Machine()
        for entry in msgspec.msgpack.decode((DATA / f"history_{release}.bin").read_bytes(), type=list[bytes]):
            batch = msgspec.msgpack.decode(entry, type=Batch)
            for request in batch.requests:
                result, events = machine.apply(batch.stamp, request)
                kinds.extend(event.kind for event in events)
                reasons.append(getattr(result, "reason", None))
    assert [kind for kind in Kind if kind not in kinds] == []
    never = {reason for reason in Reason if reason not in reasons and not reason.name.endswith("_FULL")}
    assert never == UNRECORDED

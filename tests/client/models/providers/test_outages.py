"""When a model or a single request backs off, and when a request is at fault."""

from tenure._models.providers.outages import Model


def time_out(model, request, now=0):
    """Return whether the request was sent."""
    if model.admit(request, now) is None:
        return False
    model.note_failure(request, "r")
    model.note_unconfirmed(request, model.answers, now)
    return True


def test_pauses_double_up_to_fifteen_minutes():
    model = Model()
    assert [time_out(model, request) for request in (-3, -4, -5, -6)] == [True, True, True, False]
    probes = [now for now in range(3_600) if time_out(model, now, now)]
    assert probes == [5, 10, 20, 40, 80, 160, 320, 640, 1_280, 2_180, 3_080]


def test_one_probe_decides_for_all():
    model = Model()
    for request in range(3):
        time_out(model, request)
    assert model.admit(0, 5)
    assert model.admit(1, 5) is None
    model.note_answer(0)
    assert model.admit(1, 5) == []


def test_one_bad_request_stops_no_other():
    model = Model()
    assert sum(time_out(model, 0, now) for now in range(3_600)) == 14
    assert model.admit(1, 3_600) == []
    assert model.follows_replicas(0)
    assert not model.follows_replicas(1)


def test_timeouts_from_before_an_answer_pause_nothing():
    model = Model()
    model.note_answer(0)
    assert not any(model.note_unconfirmed(request, 0, 0) for request in range(9))
    assert not model.follows_replicas(1)


def test_partial_outage_puts_no_request_at_fault():
    model = Model()
    for run in "abcdefgh":
        model.note_answer(9)
        assert not any(model.note_failure(request, run) for request in range(3))

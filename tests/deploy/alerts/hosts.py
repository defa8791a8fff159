"""Scenarios for the alerts about nodes."""

import datetime

from msgspec.structs import replace

from sidecar.core import commands as c
from sidecar.observability.overload import Source
from sidecar.server.cert_reload import CertReload
from sidecar.tls.issue import renew_certificates, write_certificates
from tests.core.job_world import WHO
from tests.deploy.alerts.fleet import INFLIGHT_MAX, scenario
from tests.deploy.alerts.recording import alert

STANDS_STILL = alert(
    "StandsStill",
    "critical",
    "no node fires what is due: there is no leader, or its clock is not trusted",
    "tenure status",
)


def node_alert(host, name, severity, summary, command="tenure status", **labels):
    return alert(name, severity, summary.format(host.name), command, {"instance": host.name, **labels})


def not_ready(host):
    return node_alert(host, "NotReady", "critical", "{} is not ready")


def differs(host):
    return node_alert(
        host, "StateDiffers", "critical", "the state of {} differs from that of the others, or did recently"
    )


def stop_schedules(fleet):
    fleet.delete("healthy-1")
    fleet.delete("healthy-2")


@scenario("NotReady", nodes=3)
def partitioned_node_raises_no_job_alert(fleet):
    fleet.define()
    fleet.trigger()
    fleet.expect(after=1)
    follower = fleet.followers()[0]
    fleet.isolate(follower.name)
    fleet.join()
    fleet.expect(not_ready(follower), after=14)
    fleet.restart(follower.name)
    fleet.expect(not_ready(follower), after=3)
    fleet.heal()
    fleet.expect(after=1)


@scenario("NotReady", "StandsStill", nodes=3)
def majority_is_lost(fleet):
    stop_schedules(fleet)
    fleet.expect(after=1)
    fleet.crash("n1")
    fleet.crash("n2")
    fleet.expect(not_ready(fleet["n3"]), STANDS_STILL, after=3)
    fleet.restart("n1")
    fleet.expect(after=2)


@scenario("VoterDown", nodes=3)
def dead_voter_pages_but_slow_rolling_restart_does_not(fleet):
    for name in fleet.names:
        fleet.crash(name)
        fleet.expect(after=4)
        fleet.restart(name)
    fleet.expect(after=1)
    fleet.crash("n2")
    down = alert("VoterDown", "critical", "voter n2 is down: stop no other", "tenure status", {"voter": "n2"})
    fleet.expect(down, after=7)
    fleet.restart("n2")
    fleet.expect(after=1)


@scenario("StandsStill", nodes=3)
def clocks_disagree(fleet):
    stop_schedules(fleet)
    fleet.expect(after=1)
    fleet["n1"].clock.wall_ahead_ms = 60_000
    fleet["n2"].clock.wall_ahead_ms = -60_000
    fleet.expect(STANDS_STILL, after=3)
    fleet["n1"].clock.wall_ahead_ms = 0
    fleet.expect(after=2)


def corrupt(host):
    jobs = host.machine._jobs
    jobs.put(replace(jobs.table["t", "healthy-1"], changed_by=f"a flipped bit on {host.name}"))


@scenario("StateDiffers", nodes=3)
def node_repairs_its_state_between_scrapes(fleet):
    fleet.expect(after=1)
    follower = fleet.followers()[0]
    corrupt(follower)
    fleet.expect(differs(follower), after=15)
    assert follower.machine.job("t", "healthy-1").changed_by == "ann"
    fleet.expect(after=20)


@scenario("NotReady", "StateDiffers", nodes=3)
def repair_does_not_arrive(fleet):
    fleet.expect(after=1)
    follower = fleet.followers()[0]
    fleet.drop = lambda source, target, envelope: "Snapshot" in type(envelope.body).__name__
    corrupt(follower)
    fleet.expect(not_ready(follower), differs(follower), after=40)
    fleet.do(c.RenewSessions(sessions=tuple(fleet.agents)))
    fleet.drop = lambda source, target, envelope: False
    fleet.expect(after=35)


@scenario("DiskSlow")
def disk_is_slow(fleet):
    host = fleet["n1"]
    fleet.expect(after=6)
    host.sync_s = 0.3
    fleet.expect(node_alert(host, "DiskSlow", "warning", "the disk of {} takes 497ms for a write"), after=10)
    host.sync_s = 0.001
    fleet.expect(after=6)


def fill_disk(fleet, free_mib, *others):
    host = fleet["n1"]
    fleet.expect(after=1)
    host.free_bytes = free_mib << 20
    summary = f"the disk of {{}} has {free_mib}MiB left: free space or enlarge it"
    fleet.expect(node_alert(host, "DiskNearlyFull", "warning", summary, "tenure cluster snapshot"), *others, after=2)
    host.free_bytes = 10 << 30
    fleet.expect(after=1)


@scenario("DiskNearlyFull", "NotReady")
def disk_nears_its_reserve(fleet):
    fleet["n1"].changes = {"disk_reserve_bytes": 400 << 20}
    fleet.restart("n1")
    fill_disk(fleet, 700)
    fill_disk(fleet, 300, not_ready(fleet["n1"]))


@scenario("DiskNearlyFull")
def next_snapshot_does_not_fit(fleet):
    fleet["n1"].changes = {"disk_reserve_bytes": 1 << 20}
    fleet.restart("n1")
    fill_disk(fleet, 3)


def overloaded(host):
    return node_alert(host, "Overloaded", "warning", "{} delays or rejects work because it is overloaded")


@scenario("Overloaded")
def calls_only_wait(fleet):
    stop_schedules(fleet)
    host = fleet["n1"]

    def run(minutes, waited_s):
        for _ in range(minutes):
            host.runtime.overload.note_call(Source("t", "s"), 0.001, waited_s)
            host.sampler.check_overload(busy_s=0.0)
            fleet.wait(1)
            if minutes <= 10:
                fleet.expect(after=0)

    run(10, waited_s=2.0)  # a morning's burst
    run(7, waited_s=0.0)
    run(20, waited_s=2.0)
    fleet.expect(overloaded(host), after=0)
    run(11, waited_s=0.0)
    fleet.expect(after=0)


@scenario("Overloaded")
def caller_floods_until_it_has_a_quota(fleet):
    stop_schedules(fleet)
    host = fleet["n1"]

    def flood(minutes):
        for _ in range(minutes):
            calls = [host.submit(c.OpenSession(tenant="t", suffix="x")) for _ in range(2 * INFLIGHT_MAX)]
            assert calls[-1].failed
            fleet.wait(1)

    flood(10)
    for _ in range(7):
        fleet.expect(after=1)
    flood(17)
    fleet.expect(overloaded(host), after=0)
    fleet.do(c.SetQuotas(tenant="t", most=(("requests", 10),), **WHO))
    flood(6)
    fleet.expect(after=0)


def use_certificates(fleet, scrape_days, **options):
    """Scrape only every few days from now on. Return a function that renews the certificates."""
    stop_schedules(fleet)
    fleet.recording.interval_s = scrape_days * 86_400
    fleet.clock.wall_offset_ms = fleet.scrapes * (fleet.recording.interval_s - 60) * 1_000
    fleet.recording.series = {name: values for name, values in fleet.recording.series.items() if "job_name" not in name}

    def now():
        return datetime.datetime.fromtimestamp(fleet.clock.wall_ms() // 1_000, datetime.UTC)

    directory = fleet.directory / "certificates"
    write_certificates(directory, "test", {"n1": ["127.0.0.1"]}, now=now(), **options)
    files = {"peer_tls_cert": directory / "n1.pem", "peer_tls_ca": directory / "ca.pem"}
    fleet["n1"].certificates = [CertReload("peers", files, lambda: None, now)]
    fleet.restart("n1")
    return lambda: renew_certificates(directory, now=now(), **options)


def ends(fleet, setting, days):
    summary = f"{setting} of {{}} ends in {days}d 0h 0m 0s"
    return node_alert(
        fleet["n1"], "CertificateEnds", "warning", summary, "tenure certs --renew --out ./", setting=setting
    )


@scenario("CertificateEnds")
def certificate_and_ca_near_their_end(fleet):
    renew = use_certificates(fleet, scrape_days=48, days=365)
    fleet.expect(after=6)
    fleet.expect(ends(fleet, "peer_tls_cert", 29), ends(fleet, "peer_tls_ca", 29), after=1)
    renew()
    fleet.expect(after=1)


@scenario("CertificateEnds")
def short_lived_certificate_nears_its_end(fleet):
    renew = use_certificates(fleet, scrape_days=1, days=12)
    fleet.expect(after=7)
    fleet.expect(ends(fleet, "peer_tls_cert", 3), after=2)
    renew()
    fleet.expect(after=1)


@scenario()
def certificates_are_renewed_monthly(fleet):
    renew = use_certificates(fleet, scrape_days=31)
    for _ in range(26):
        fleet.expect(after=1)
        renew()

"""The units and the containers under real systemd and Docker. Only `make test-guest` collects this file.

Each check removes what it has started, so any selection works.

The guest differs from production: its images use conda-forge's Python 3.13, and its Compose example has longer Raft
timeouts and no health checks. Its power cuts discard the kernel's cache, but not a disk's.
"""

import json
import re
import shlex

import pytest

from tests.deploy.guest.machine import WAIT_S, Guest
from tests.deploy.test_example_manifests import AGENTS, ROOT, dockerfile, load_example
from tests.support.waiting import wait_until

pytestmark = pytest.mark.process

BUILD_S = 3_000
WRITES = 100
RECORDS = "setpriv --reuid app --regid app --init-groups /opt/tenure/bin/python records.py"
INIT = "tenure config init n1=guest --cluster prod --out prod; cp -r prod/n1 /etc/tenure"
WIPE = "rm -rf prod /etc/tenure* /var/lib/tenure* /run/tenure"
EXAMPLE = "docker compose --progress plain -f src/examples/compose.yaml -f slow.yaml"
LEADING = "leading with fencing token [0-9]+"
CURL = "curl --silent --show-error --fail-with-body"


def read_block(text):
    """Return the code block of the manual for one machine that contains the text."""
    page = (ROOT / "docs/operate/one-machine.md").read_text()
    return next(block for block in re.findall(r"(?ms)^```\w+\n(.*?)^```", page) if text in block)


def wait_for_leader(guest, command):
    """Return the first word of a leader's line in a log, and its fencing token."""
    name, *_, token = guest.wait_for_line(command, LEADING).split()
    return name, int(token)


@pytest.fixture(scope="module")
def guest():
    guest = Guest(ROOT / "build/guest")
    guest.boot()
    yield guest
    try:
        guest.run("sync")
    finally:
        guest.cut_power()


@pytest.fixture
def systemd(guest):
    yield
    guest.run(f"""
        systemctl stop 'shop@*' tenure
        journalctl -n 15 -o cat -u tenure -u 'shop@*'
        find /etc/systemd/system '(' -name 'shop@*' -o -name tenure.service ')' -delete
        systemctl daemon-reload
        {WIPE} /opt/shop
        if id shop 2>/dev/null; then userdel shop; fi
    """)


def check_descriptor_limit(guest):
    limits = guest.run("grep 'open files' /proc/$(systemctl show -P MainPID tenure)/limits")
    assert limits.split()[3] == "131072"


def check_bad_setting_fails_restart(guest, file, line):
    guest.run(f"echo {line} >>{file}")
    guest.run("systemctl restart tenure", status=1)
    assert set(guest.run("systemctl show -P ActiveState,ExecMainStatus tenure").split()) == {"failed", "2"}
    guest.run(f"sed -i '$d' {file}; systemctl restart tenure; test -S /run/tenure/tenure.sock")


def cut_power_while_writing(guest):
    """Return the acknowledged keys, once the guest has booted again."""
    guest.run(f"sync; {RECORDS} write key >/dev/ttyS2 2>/dev/console &")
    wait_until(lambda: len(guest.read_reported()) >= WRITES, WAIT_S, "writes are acknowledged")
    guest.cut_power()
    keys = guest.read_reported()
    print(len(keys), "writes were acknowledged")
    guest.boot()
    return keys


def check_nothing_is_lost(guest, keys):
    # One key was never written, which shows that a loss would be counted.
    assert "missing: 1" in guest.run(f"{RECORDS} count unwritten-$RANDOM {' '.join(keys)}").splitlines()


def test_systemd_generated_unit(guest, systemd):
    guest.run(f"{INIT}; systemctl enable --now /etc/tenure/tenure.service; test -S /run/tenure/tenure.sock")
    check_descriptor_limit(guest)
    assert guest.run("systemctl show -P StartLimitIntervalUSec tenure") == "0"
    check_bad_setting_fails_restart(guest, "/etc/tenure/tenure.toml", "typo=1")
    check_nothing_is_lost(guest, cut_power_while_writing(guest))


def test_systemd_single(guest, systemd):
    journal = "journalctl --boot --follow --lines all -o cat -u shop@1 -u shop@2"
    guest.run(f"""
        cp src/deploy/systemd/tenure.service /etc/systemd/system
        printf %s {shlex.quote(read_block("TENURE_SINGLE="))} >/etc/tenure.env
        printf %s {shlex.quote(read_block("SupplementaryGroups="))} >/etc/systemd/system/shop@.service
        install -D src/examples/agent/poller.py /opt/shop/parcels.py
        ln -s /opt/tenure /opt/shop/.venv
    """)
    guest.run(read_block("systemctl enable"))
    _, first_token = wait_for_leader(guest, journal)
    check_descriptor_limit(guest)
    keys = cut_power_while_writing(guest)
    _, second_token = wait_for_leader(guest, journal)
    guest.reboot()
    _, third_token = wait_for_leader(guest, journal)
    assert first_token < second_token < third_token
    check_nothing_is_lost(guest, keys)
    guest.run("systemctl stop 'shop@*'; tenure status; ls /var/lib/tenure-backups/*.backup")
    check_bad_setting_fails_restart(guest, "/etc/tenure.env", "TENURE_HEARTBEAT_MS=soon")


@pytest.fixture
def docker(guest):
    (base,) = re.findall(r"(?m)^ARG BASE=(.+)", dockerfile())
    guest.run(f"""
        systemctl start docker
        docker --version; docker compose version
        test -n "$(docker images -q {base})" ||
          docker import --change 'ENV PATH=/usr/local/bin:/usr/sbin:/usr/bin' base.tar {base}
    """)
    yield
    guest.run(f"""
        docker ps --all --quiet | xargs -rn1 docker logs --tail 8
        docker ps --all --quiet | xargs -r docker rm --force
        docker volume ls --quiet | xargs -r docker volume rm
        {WIPE}
    """)


@pytest.fixture
def images(guest, docker):
    """Return the sidecar's image and the agent's, and build them unless an earlier check has."""
    sidecar, agent = (load_example()["services"][name]["image"] for name in ("n1", "agent1"))
    guest.run(f"docker image inspect {sidecar} {agent} >/dev/null || {EXAMPLE} build", timeout_s=BUILD_S)
    return sidecar, agent


def check_dashboard_link(guest):
    url, token = re.search(r"(http\S+)/#token=(\S+)", guest.run(f"{EXAMPLE} exec -T n1 tenure dashboard")).groups()
    assert "<title>" in guest.run(f"{CURL} {url}/")
    call = f"{CURL} --json '{{}}' {url}/call/AccessService.CheckAccess"
    assert "ROLE_VIEWER" in guest.run(call)
    assert "ROLE_OPERATOR" in guest.run(f"{call} --oauth2-bearer {token}")
    assert guest.run("ss -Hltn sport 8322").split()[3::5] == ["127.0.0.1:8322"]


def check_agents_reach_no_http_port(guest):
    (network,) = json.loads(guest.run("docker inspect -f '{{json .NetworkSettings.Networks}}' tenure-n1-1")).values()

    def get_status(service, url):
        inside = f"nsenter --net --target $(docker inspect -f '{{{{.State.Pid}}}}' tenure-{service}-1)"
        return guest.run(f"{inside} curl -so /dev/null --connect-timeout 5 -w '%{{http_code}}' {url} || true")

    metrics, dashboard = f"{network['IPAddress']}:8321/metrics", f"{network['IPAddress']}:8322"
    assert get_status("n1", "127.0.0.1:8321/metrics") == "200"
    assert get_status("n2", dashboard) == "421"
    assert get_status("agent1", metrics) == get_status("agent1", dashboard) == "000"


def test_docker_compose_example(guest, docker):
    """This is the first check with Docker, so that `up` has to build both images."""
    guest.run(f"docker images; {EXAMPLE} up --detach", timeout_s=BUILD_S)
    follow = f"{EXAMPLE} logs --follow --no-color"
    wait_for_leader(guest, f"{follow} {' '.join(AGENTS)}")
    check_dashboard_link(guest)
    check_agents_reach_no_http_port(guest)
    election = guest.run(f"{EXAMPLE} exec -T n1 tenure lease get poller")
    assert all(agent in election for agent in AGENTS)

    container, token = wait_for_leader(guest, f"{follow} --tail 0 {' '.join(AGENTS)}")
    leader = container.removesuffix("-1")
    guest.run(f"{EXAMPLE} kill {leader}")
    _, next_token = wait_for_leader(guest, f"{follow} --tail 0 {' '.join(AGENTS.keys() - {leader})}")
    assert next_token > token
    guest.run(f"{EXAMPLE} down --volumes")


def test_docker_single(guest, images):
    sidecar, agent = images
    _, start, start_agent, status = read_block("YOUR_AGENT_IMAGE").replace("\\\n", "").splitlines()
    guest.run(f"docker tag {sidecar} tenure")
    tokens = []
    for is_new in (True, False):
        guest.run(start)
        container = guest.run(start_agent.replace("YOUR_AGENT_IMAGE", agent))
        tokens.append(wait_for_leader(guest, f"docker logs --follow {container}")[1])
        assert ("NEW cluster" in guest.run("docker logs tenure")) == is_new
        guest.run(status if is_new else "docker exec tenure python3 -m sidecar.alive")
        for each in (container, "tenure"):
            assert guest.run(f"docker stop {each} >/dev/null; docker wait {each}; docker rm {each} >/dev/null") == "0"
    assert tokens[0] < tokens[1]


def test_docker_generated_compose_file(guest, images):
    guest.run(f"{INIT}; docker compose -f /etc/tenure/compose.yaml up --detach")
    guest.run(f"docker run -d --name poller -v tenure-socket:/run/tenure --group-add 10001 {images[1]}")
    wait_for_leader(guest, "docker logs --follow poller")
    guest.run("docker exec tenure-sidecar-1 tenure status")

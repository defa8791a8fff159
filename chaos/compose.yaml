# The load of the chaos suite against three sidecars in containers, which you break by hand:
#
#   docker compose -f chaos/compose.yaml up --build --detach n1 n2 n3      # the sidecars, without the example agents
#   mkdir -p chaos-report
#   docker compose -f chaos/compose.yaml run --build --rm --user "$(id -u):10001" chaos      # a minute of load
#
# Meanwhile, from a second terminal:
#
#   docker compose -f chaos/compose.yaml kill n1                  # and start n1
#   docker compose -f chaos/compose.yaml pause n2                 # and unpause n2
#   docker network disconnect tenure-chaos_default tenure-chaos-n3-1      # and back again:
#   docker network connect --alias n3 tenure-chaos_default tenure-chaos-n3-1
#
# Then open chaos-report/report.html. This removes everything else:
#
#   docker compose -f chaos/compose.yaml --profile load down --volumes --rmi all
#
# Options of `python -m chaos live` can follow at the end of the command that runs it: --minutes 10, a scenario.
name: tenure-chaos

include: [../examples/compose.yaml]

services:
  chaos:
    build: {context: .., target: chaos}
    image: tenure-chaos
    pull_policy: never
    profiles: [load]
    depends_on:
      n1: {condition: service_healthy}
      n2: {condition: service_healthy}
      n3: {condition: service_healthy}
    # An agent needs the socket of its sidecar and no network. The group is the sidecars'; the report is the user's own.
    network_mode: none
    entrypoint:
      - python3
      - -m
      - chaos
      - live
      - --against
      - unix:/run/n1/tenure.sock
      - unix:/run/n2/tenure.sock
      - unix:/run/n3/tenure.sock
      - --report=/report
    volumes:
      - n1-socket:/run/n1
      - n2-socket:/run/n2
      - n3-socket:/run/n3
      - {type: bind, source: ../chaos-report, target: /report, bind: {create_host_path: false}}

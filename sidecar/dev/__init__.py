"""A development cluster on one machine: three sidecars, three agents, and network links that can be partitioned.

* ``cluster`` starts and stops the processes.
* ``replicas`` runs the user's own command, ``keeper`` cleans up after it, and ``output`` collects its lines.
* ``observer`` polls the state of the cluster, and ``view`` displays that state.
* ``jobs`` reads and controls jobs through the API.
* ``effects`` checks whether agents did work twice, never or partially.
* ``control`` executes commands from the keyboard or a second terminal.

The chaos tests, benchmarks and unit tests reuse many of these modules.
"""

//! The help texts of `netdbctl compose`.

pub(crate) const COMPOSE: &str = "\
Divides a Compose project between hosts. Choose each host's services with
`place`, and start them all with `up`.

Without a subcommand, it only updates this host's networks and override file
after an edit, for a plain `docker compose up`.

Examples:
  netdbctl compose place database redis
  netdbctl compose place --host beta server
  netdbctl compose up
  netdbctl compose && docker compose up -d";

pub(crate) const PLACE: &str = "\
Creates the project's networks, records a host's services, and writes an
override file that removes all other services there. The list replaces the
previous one. With --host, the project's files are first sent over SSH. This
command requires Docker Compose 2.26 or later.

Examples:
  netdbctl compose place database redis
  netdbctl compose place --host beta server
  netdbctl compose place --drop redis
  netdbctl compose place server --print";

pub(crate) const UP: &str = "\
Sends the Compose files, environment files, configs, secrets and read-only
mounts over SSH, but never a path that a service can write. It then runs Compose
on each host in the order of `depends_on`, and restarts the services whose
mounted files have changed. If a service fails or a host is off, the services
that depend on it stay as they are. Repeat the command to finish.

Examples:
  netdbctl compose up
  netdbctl compose up --pull
  netdbctl compose up server --dry-run";

pub(crate) const MOVE: &str = "\
Stops the service, copies its volumes and the project's paths that it writes
over SSH, verifies the copy, and starts the service on HOST. Services that must
share a host move together. The old data is renamed, not deleted. After an
interruption, repeat the command to resume, or name the old host to cancel.

Examples:
  netdbctl compose move database beta
  netdbctl compose move database beta --dry-run";

pub(crate) const PS: &str = "\
Shows each service's host and state, without SSH. FILES tells whether the host
runs the latest version that `netdbctl compose up` has sent.

Examples:
  netdbctl compose ps
  netdbctl compose -p shop ps --json";

pub(crate) const LOGS: &str = "\
Runs `docker compose logs` over SSH. If several hosts are involved, each line
begins with the name of its host.

Examples:
  netdbctl compose logs -f --tail 20
  netdbctl compose logs database";

pub(crate) const EXEC: &str = "\
Runs `docker compose exec` over SSH, and exits with the program's exit code.

Examples:
  netdbctl compose exec database psql
  netdbctl compose exec database pg_dump shop";

pub(crate) const AGENT: &str = "\
`up`, `move`, `place --host`, `logs` and `exec` start this command on other
hosts. Run it yourself only to test a login: it prints the host's ID if the user
has the required privileges. Its messages may change with any release.

Examples:
  ssh -n beta netdbctl compose agent";

pub(crate) const UNDO: &str = "\
Stop the project's containers first. The last host also removes the networks
from the cluster, with their services.

The command refuses while this host holds a service with data that other hosts
use. With --force, this host still holds the service, until you delete its
volumes or run `promote` on another host.

The command also works on a host that has left its cluster.

Examples:
  netdbctl compose undo";

pub(crate) const PROMOTE: &str = "\
A service with a writable mount starts only on the host that ran it first, also
after `docker compose down`. If you have copied or restored its data to this
host yourself, run this command, and start the service. The old host may be off.
Unlike `move`, this command copies no data. It reverts `allow-copies`, and also
gives a value of the label netnode.service to this project.

Examples:
  netdbctl compose promote database && docker compose up -d
  netdbctl compose promote --container vault";

pub(crate) const ALLOW_COPIES: &str = "\
Use this for the members of a cluster, or for a service whose volumes are only
a cache or shared storage. The service's names lead to all hosts that run it.

Examples:
  netdbctl compose allow-copies machine-learning";

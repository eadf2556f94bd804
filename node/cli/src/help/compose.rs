//! The help texts of `netdbctl compose`.

pub(crate) const COMPOSE: &str = "\
Creates the project's networks in the cluster, and adds them to Docker on this
host. It starts no containers. Start with `place` on each host. After you update
the Compose file, run this command to update the networks and the override file,
and to see the host of each service.

Examples:
  netdbctl compose place database redis && docker compose up -d
  netdbctl compose && docker compose up -d
  netdbctl compose -f compose.prod.yml --dry-run";

pub(crate) const PLACE: &str = "\
Creates the project's networks, records this host's services, and writes an
override file that removes all other services. The list replaces the previous
one. This command requires Docker Compose 2.26 or later.

Examples:
  netdbctl compose place database redis && docker compose up -d
  netdbctl compose place --drop redis
  netdbctl compose place server --print";

pub(crate) const UNDO: &str = "\
Stop the project's containers first. The last host also removes the networks
from the cluster, with their services.

The command refuses while this host holds a service with data that other hosts
use. With --force, this host still holds the service, until you delete its
volumes or run `promote` on another host.

Examples:
  netdbctl compose undo";

pub(crate) const PROMOTE: &str = "\
A service with a writable mount starts only on the host that ran it first, also
after `docker compose down`. To move the service, copy its data, run this
command on the new host, and start the service there. The old host may be off.
This command copies no data, and reverts `allow-copies`. It also moves a value
of the label netnode.service to this project.

Examples:
  netdbctl compose promote database && docker compose up -d
  netdbctl compose promote --container vault";

pub(crate) const ALLOW_COPIES: &str = "\
Use this for the members of a cluster, or for a service whose volumes are only
a cache or shared storage. The service's names lead to all hosts that run it.

Examples:
  netdbctl compose allow-copies machine-learning";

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

Examples:
  netdbctl compose undo";

pub(crate) const PROMOTE: &str = "\
A service with writable volumes has its names on the host that ran it first,
also after `docker compose down`. Start the service on this host first.
This command copies no data, and reverts `allow-copies`.

Examples:
  netdbctl compose promote database";

pub(crate) const ALLOW_COPIES: &str = "\
Use this for a service whose volumes are only a cache, or are shared storage.

Examples:
  netdbctl compose allow-copies machine-learning";

//! The help texts of `netdbctl compose`.

pub(crate) const COMPOSE: &str = "\
Creates the project's networks in the cluster, and adds them to Docker on this
host. Run it on each host before `docker compose up`, and again after you update
the file. It starts no containers.

Examples:
  netdbctl compose && docker compose up -d --no-deps database redis
  netdbctl compose -f compose.prod.yml --dry-run";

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

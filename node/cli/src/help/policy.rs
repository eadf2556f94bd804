//! The longer help texts of `netdbctl policy`.

pub(crate) const POLICY: &str = "\
Each direction of a container is open until a rule applies to it. After that,
only the connections that a rule allows pass. Rules from these commands add to
the rules in the labels netnode.allow and netnode.egress.

Examples:
  netdbctl policy allow shop web db:5432
  netdbctl policy egress shop db none
  netdbctl policy ls
  netdbctl policy denied";

pub(crate) const ALLOW: &str = "\
Rules also cover published ports, whose clients must match `any` or an address
block. Use the container's port in such a rule.

Examples:
  netdbctl policy allow shop web db:5432
  netdbctl policy allow shop monitor any:9100
  netdbctl policy allow shop 192.168.1.0/24 admin:80";

pub(crate) const EGRESS: &str = "\
Egress rules do not affect connections within the container's overlay networks.

Examples:
  netdbctl policy egress shop db none
  netdbctl policy egress shop job internet:443 192.168.1.5:445
  netdbctl policy egress shop web '*.example.org:443'";

pub(crate) const LS: &str = "\
STATUS is `enforced`, or names a gap that is explained below the table. DENIED
counts the attempts that no rule allowed, including retransmissions, for the
subject's running containers on all hosts.

Examples:
  netdbctl policy ls
  netdbctl policy ls --network shop --json";

pub(crate) const RM: &str = "\
Removing the last rule of a direction opens that direction. To keep it closed,
add the rule `none` first.

Examples:
  netdbctl policy rm shop db --allow web:5432
  netdbctl policy rm shop job --all";

pub(crate) const ISOLATE: &str = "\
This adds the rule `none` for the subject `any`. It has the same effect as the
network option `isolate`, and published ports stay open.

Examples:
  netdbctl policy isolate shop_default
  netdbctl policy isolate shop_default --off";

pub(crate) const DENIED: &str = "\
TYPE is the label that lacks a rule: the server's netnode.allow, or the client's
netnode.egress. Each host keeps its records for 24 hours, or until it restarts.

Examples:
  netdbctl policy denied
  netdbctl policy denied --network shop_default --json";

pub(crate) const LEARN: &str = "\
Repeat the command to extend the period. After the period has ended, the records
are kept for 7 days, or until the network learns again.

Examples:
  netdbctl policy learn shop_default
  netdbctl policy learn shop_default --for 7d
  netdbctl policy learn shop_default --stop";

pub(crate) const SUGGEST: &str = "\
The output is a Compose file. Read its notes, and copy the labels to your own
file on every host.

Examples:
  netdbctl policy suggest shop_default";

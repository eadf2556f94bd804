//! The longer texts of `--help`: exit codes and examples.

pub(crate) mod compose;
pub(crate) mod device;
pub(crate) mod groups;
pub(crate) mod policy;
pub(crate) mod table;

pub(crate) const ROOT: &str = "\
Run `netdbctl COMMAND --help` for more information about a command.

Examples:
  netdbctl status
  netdbctl ps --all
  netdbctl doctor
  netdbctl why web-1 db:5432

Exit codes:
  0  Success
  1  An error that is not listed below
  2  Invalid command line
  3  The host, network, service, endpoint or row was not found
  4  netnode is not responding, or is starting or stopping
  5  The object already exists, or the request conflicts with the current state

`netdbctl diff` uses different exit codes, which are listed in its help.";

pub(crate) const VERSION: &str = "\
If netnode is unreachable, the command prints the version of netdbctl and a
warning, and still exits with code 0.

Examples:
  netdbctl version
  netdbctl version --json | jq -r .daemon";

pub(crate) const STATUS: &str = "\
Examples:
  netdbctl status
  netdbctl status --json | jq -r '.networks[] | [.name, .hash] | @tsv'";

pub(crate) const MEMBERS: &str = "\
Examples:
  netdbctl hosts
  netdbctl hosts --json | jq -r '.[] | select(.state == \"failed\") | .name'";

pub(crate) const STATS: &str = "\
Examples:
  netdbctl stats
  netdbctl stats --json | jq .counters";

pub(crate) const METRICS: &str = "\
Run `netnode metrics` for a description of each metric. The metrics are also
available at /v1/metrics on the control socket.

Examples:
  netdbctl metrics
  netdbctl metrics | grep _dropped_
  netdbctl metrics --json | jq -r '.[].samples[] | select(.value > 0) | .name'";

pub(crate) const FIND: &str = "\
Searches the hosts, networks, services and endpoints of the whole cluster. Exits
with code 3 if nothing matches.

Examples:
  netdbctl find 10.0.0.7
  netdbctl find api-1
  netdbctl find 8080
  netdbctl find 02:42:0a:00:00:07 --json";

pub(crate) const EVENTS: &str = "\
Each event shows what changed and who changed it. Each host keeps its last 1,024
events, even across restarts. Host failures are reported from this host's point
of view.

If you use --since and pipe the output, the command exits after the past events
unless you also pass --follow, --json or --count.

Examples:
  netdbctl events
  netdbctl events --since 1h | tail
  netdbctl events --since 1h --json --no-follow | jq -r .what";

pub(crate) const DASHBOARD: &str = "\
Prints a link and serves the dashboard until you press Ctrl-C. The dashboard
shows hosts, the paths between them, networks, services and events. It accepts
connections only from this host and requires the secret in the link. To open it
from another computer, forward the port with SSH.

Examples:
  netdbctl dashboard
  netdbctl dashboard --port 9741
  ssh -L 9741:127.0.0.1:9741 HOST  # Run this on your own computer";

pub(crate) const DOCTOR: &str = "\
Checks this host and tests the tunnels to every other host in both directions,
which takes a few seconds. Exits with code 1 if it finds a fault. Notes do not
affect the exit code.

Each finding is explained in
/usr/share/doc/netnode/docs/guides/troubleshooting.md.

Examples:
  netdbctl doctor
  netdbctl doctor --fix";

pub(crate) const WHY: &str = "\
Checks name resolution, each backend, the paths between hosts, firewalls and
listening ports, and then tries to connect from the container. If you omit the
port, the command sends a ping instead. Exits with code 1 if a check fails.

Examples:
  netdbctl why web-1 db:5432
  netdbctl why web-1 dns:53/udp
  netdbctl why web-1 example.com:443
  netdbctl why outside web:8080";

pub(crate) const DIFF: &str = "\
For each row that differs, the output shows which write each host has:
  HOST#7          The row comes from write number 7 of HOST
  deleted HOST#8  The row was deleted by write number 8 of HOST
  gone            The other side's write arrived but was deleted or overwritten
  not received    The other side's write has not arrived

Writes from the last second are ignored because they may still be in transit.

Exits with code 0 if the tables are equal, 1 if they differ, and 2 if they could
not be compared.

Examples:
  netdbctl diff host-1 host-2
  netdbctl diff host-1 3f9c --network blue --wide
  netdbctl diff host-1 host-2 --json | jq -r '.networks[].rows[].key.data'";

pub(crate) const DEBUG: &str = "\
Shows queues, dropped packets by reason, the replication progress of each
network, writes that are deferred because their timestamp is too far in the
future, the peers that this host sends its writes to, links and timers.

Examples:
  netdbctl debug
  netdbctl debug --network blue
  netdbctl debug --json | jq '.links[] | select(.late > 0)'";

pub(crate) const TOP_VIEW: &str = "\
Press q or Ctrl-C to exit. If the output is not a terminal, each update is
appended as plain text.

Examples:
  netdbctl top
  netdbctl top --interval 10
  netdbctl top --once --json | jq .rates";

pub(crate) const CONFIG: &str = "\
Run `netdbctl reload` to apply changes to reloadable settings. All other
settings require a restart of netnode. To validate a configuration file before
you apply it, run `netnode config check`.

Examples:
  netdbctl config show
  netdbctl config show --explicit
  netdbctl config show --json | jq '.[] | select(.origin.by != \"default\")'";

pub(crate) const HOST_RM: &str = "\
The remaining hosts stop waiting for these hosts, and take over their addresses.
To remove a host that still runs, use `netdbctl leave` on that host. To ban a
host that you no longer trust, use `netdbctl host evict`.

Examples:
  netdbctl host rm old-server";

pub(crate) const HOST_CONFIRM: &str = "\
If netnode's state comes from another machine, this machine stays out of the
cluster until you run one of these commands. Use `restored` only if the original
machine will not return. After `clone`, containers keep running without
netnode's networks, and you can join the cluster as a new host.

Examples:
  netdbctl host confirm restored
  netdbctl host confirm clone";

pub(crate) const COMPLETIONS: &str = "\
The names of containers, networks and services are completed if your user can
access the control socket.

Examples:
  netdbctl completions bash > /etc/bash_completion.d/netdbctl
  netdbctl completions zsh > /usr/local/share/zsh/site-functions/_netdbctl
  netdbctl completions fish > ~/.config/fish/completions/netdbctl.fish";

pub(crate) const MAN: &str = "\
Examples:
  netdbctl man /usr/local/share/man/man1";

pub(crate) const NETWORK: &str = "\
Examples:
  netdbctl network create web
  netdbctl network ls
  netdbctl network inspect web
  netdbctl network rm web
  netdbctl network rm --force web";

pub(crate) const NETWORK_KEEP: &str = "\
`docker system prune` removes a network that no running container uses, and the
next deployment fails if it declares that network as external. A kept network
returns by itself, also after `docker network rm`. Run this command on any host.

Examples:
  netdbctl network keep proxy
  netdbctl network keep proxy --off";

pub(crate) const NETWORK_CREATE: &str = "\
The options match those of `docker network create`. By default, a bridge network
exists only on this host, and other networks span the cluster.

Examples:
  netdbctl network create web
  netdbctl network create -d bridge box
  netdbctl network create --ipv6 --opt encrypted --label team=shop web
  netdbctl network create --subnet 10.9.0.0/16 --gateway 10.9.0.1 --internal db
  netdbctl network create -d macvlan --subnet 192.168.0.0/16 \\
    --ip-range 192.168.41.0/24 --aux-address printer=192.168.41.2 \\
    --gateway 192.168.41.1 -o parent=eth0.41 macnet41";

pub(crate) const ENDPOINT_ATTACH: &str = "\
Creates a network interface in the container and assigns its addresses. Identify
the container with --netns or --pid.

Examples:
  ip netns add box
  netdbctl endpoint attach api-1 --network web --netns /run/netns/box
  netdbctl endpoint attach api-2 --network web --ip 10.0.0.9 --pid 4711
  netdbctl endpoint attach api-4 --network web --pid 4712 \\
    --resolv-conf /run/api-4/resolv.conf
  netdbctl endpoint attach www --network box -p 8080:80 \\
    -p [::1]:53:53/udp --netns /run/netns/www
  netdbctl endpoint attach api-3 --network web --service api \\
    --weight 2 --pid 4711
  netdbctl endpoint attach api-1 --network web --move \\
    --netns /run/netns/elsewhere
  netdbctl endpoint attach probe --network web --netns host";

pub(crate) const ENDPOINT: &str = "\
An endpoint is a container's attachment to a network. To inspect or change an
endpoint, run the command on the container's host. If the same endpoint name
exists on several networks, select the network with --network.

Examples:
  netdbctl endpoint attach api-1 --network web --pid 4711
  netdbctl endpoint inspect api-1
  netdbctl endpoint detach api-1
  netdbctl endpoint detach api-1 --network web";

pub(crate) const ENDPOINT_LS: &str = "\
A container is listed once for each network that it is attached to.

Examples:
  netdbctl ps
  netdbctl ps --all
  netdbctl endpoint ls --json";

pub(crate) const ENDPOINT_DRAIN: &str = "\
A draining backend receives no new connections, and its existing connections are
closed after the grace period. The change is sent to all hosts immediately.

Examples:
  netdbctl endpoint drain web-1
  netdbctl endpoint drain --grace 60 web-1
  netdbctl endpoint drain --now web-1
  netdbctl endpoint drain --undo web-1";

pub(crate) const ENDPOINT_HEALTH: &str = "\
An unhealthy backend receives no new connections until it is marked as healthy
again. The change is sent to all hosts immediately.

Examples:
  netdbctl endpoint health web-1 unhealthy
  netdbctl endpoint health web-1 healthy";

pub(crate) const SERVICE: &str = "\
A service distributes connections across a group of endpoints, called its
backends. In `service ls`, READY 2/3 means that two of the three backends accept
new connections.

Examples:
  netdbctl service create --network shop web
  netdbctl endpoint attach web-1 --network shop --service web \\
    --netns /run/netns/web-1
  netdbctl service ls
  netdbctl service inspect web
  netdbctl service rm web";

pub(crate) const SERVICE_PS: &str = "\
The state `ready` means that the backend can receive new connections. A backend
without a health check counts as ready even if its application is not
responding. To test a connection, use `netdbctl why`.

Examples:
  netdbctl service ps web
  netdbctl service ps web --json";

pub(crate) const SERVICE_CREATE: &str = "\
Published ports use Docker's syntax. To open a port on every host and forward
it to all backends, use:
  [BIND:]PUBLISHED:TARGET[/PROTOCOL]

A host without a backend opens the port only on its private addresses, unless
BIND is its address, or --publish-on or its `public_services` setting names it.

To open a port only on hosts that run a backend, and forward it to the local
backend, use:
  mode=host,published=PORT,target=PORT[,protocol=PROTOCOL][,bind=ADDRESS]

The published and target ports can be ranges (FIRST-LAST) of equal length. A
range can contain up to 16,384 ports, or 1,024 if the published and target port
numbers differ. If a service publishes a range, each host forwards all of a
client's connections to the same backend.

Examples:
  netdbctl service create --network shop web
  netdbctl service create --network shop --vip 10.0.0.80 -p 8080:80 \\
    -p 192.0.2.1:53:53/udp web
  netdbctl service create --network shop -p 21:21 \\
    -p 30000-39999:30000-39999 ftp
  netdbctl service create --network shop --endpoint-mode dnsrr \\
    -p mode=host,published=9100,target=9100 db";

pub(crate) const SERVICE_CLAIM: &str = "\
A port that a process of this host was using stays closed for the service, even
while that process is stopped. Run this command once you have removed the
process permanently.

Examples:
  netdbctl service claim web 8080";

pub(crate) const SERVICE_RESTRICT: &str = "\
An upgrade from 0.5.0 keeps published ports open on all addresses, and
`netdbctl doctor` lists them. After this command, this host opens them only on
the addresses on which it would open a new port.

Examples:
  netdbctl service restrict web 8080";

pub(crate) const SERVICE_UPDATE: &str = "\
Switching to `--endpoint-mode dnsrr` releases the service's virtual IP.
Switching to `--endpoint-mode vip` allocates a virtual IP.

Examples:
  netdbctl service update web --publish-add 8443:443 --publish-rm 80
  netdbctl service update web --label-add tier=front --label-rm old
  netdbctl service update web --endpoint-mode dnsrr";

pub(crate) const IPAM: &str = "\
Examples:
  netdbctl ipam usage
  netdbctl ipam usage web --hosts
  netdbctl ipam reclaim host-3";

pub(crate) const IPAM_RECLAIM: &str = "\
While a host is down, its addresses, subnets and VNIs (VXLAN network IDs) stay
reserved. After three days (the host_expiry setting), the other hosts reclaim
them automatically, provided that a majority of the hosts is running. This
command skips that wait and does not require a majority. The remaining hosts
must have been up for 30 seconds (the takeover_after setting).

Warning: the lost host must be down and must stay down. If it is still running
but unreachable, the same address could be allocated twice. If other hosts are
also down, start them first or list them as lost too. In scripts, pass --yes.

You do not need this command after `netdbctl leave`. If you reinstalled a host,
use `netnode join --replace` on that host instead.

Examples:
  netdbctl ipam reclaim host-3
  netdbctl ipam reclaim --yes host-3 host-4
  netdbctl ipam reclaim --yes --json host-3 |
    jq -r '.ranges[] | [.network, .space, .numbers] | @tsv'";

pub(crate) const IPAM_USAGE: &str = "\
Queries every host for its used and available addresses. Released addresses are
quarantined for one minute by default, and count as neither used nor available
during that time. If you omit the network, all networks and pools are shown.

Examples:
  netdbctl ipam usage
  netdbctl ipam usage web --hosts
  netdbctl ipam usage --json |
    jq -r '.spaces[] | select(.percent >= 75) | .network'";

pub(crate) const SCOPE: &str = "\
Each network has a gossip scope, which is the group of hosts that replicate the
network's tables. A host stores only the tables of the scopes that it is
attached to.

Examples:
  netdbctl scope
  netdbctl scope attach blue --wait
  netdbctl scope peers blue
  netdbctl scope detach blue";

pub(crate) const KEYS: &str = "\
Examples:
  netdbctl keys list
  netdbctl keys rotate --wait";

pub(crate) const WIREGUARD: &str = "\
WireGuard encrypts all traffic between hosts and connects hosts that are behind
NAT. It is on by default. Hosts connect directly if their routers allow it.
Otherwise, another host relays the traffic.

The `on` and `off` commands check every host and then switch the running cluster
without interrupting container connections. After `off`, container traffic is in
clear text, and no upgrade turns WireGuard on again.

Each host goes through four stages:
  off    WireGuard is disabled
  ready  The WireGuard interface exists but is not used yet
  both   WireGuard is used, except with hosts that it has never reached
  on     WireGuard is used for all hosts

Examples:
  netdbctl wireguard status
  netdbctl wireguard on
  netdbctl wireguard off";

pub(crate) const UPGRADE: &str = "\
You can upgrade hosts one at a time, because a release works with the last one.
When every host has run the new release for ten minutes, the cluster switches to
the new protocol version. Until then, you can downgrade any host. After the
switch, hosts that run the old release are excluded and cannot join.

The cluster also waits for hosts that are down. Use `upgrade finish` to
skip the wait. Those hosts are then excluded until you upgrade netnode on them.

Examples:
  netdbctl upgrade status
  netdbctl upgrade finish";

pub(crate) const HOST: &str = "\
Examples:
  netdbctl host ls
  netdbctl host evict host-3";

pub(crate) const EVICT: &str = "\
Evict a host that you no longer trust, for example because it was stolen,
compromised or sold. The host can no longer connect with its keys, its
containers are removed from DNS and from services, and the join token is
replaced. To retire a trusted host, run `netdbctl leave` on that host instead.

Run the eviction on a host that holds the authority key. By default, that is the
host where you created the cluster (see `netdbctl authority`). Hosts that are
down apply the eviction when they reconnect.

Examples:
  netdbctl host evict host-3
  netdbctl host evict --yes --with-let-in host-3
  netdbctl host evicted";

pub(crate) const AUTHORITY: &str = "\
The authority key is used only by `netdbctl host evict`. Anyone who has the key
can evict any host. Keep a backup in a safe place outside the cluster.

The `export` and `import` commands prompt for a passphrase or read it from
standard input. For `import`, supply the key before the passphrase.

If an older release created the cluster without an authority key, run `create`
on one host and then `trust` on every other host.

Examples:
  netdbctl authority show
  netdbctl authority export > authority.txt
  (cat authority.txt; echo; echo PASSPHRASE) | netdbctl authority import
  netdbctl authority create
  netdbctl authority trust ID";

pub(crate) const TOKEN: &str = "\
Keep the join token secret, because anyone who has it can join the cluster. A
token is valid for 24 hours by default. If the token has expired, `token show`
creates a new token.

Examples:
  netdbctl token show
  netdbctl token rotate --expires 24h";

pub(crate) const JOIN: &str = "\
Prints a `netnode join` command with this host's address, and the join token. In
a pipe, the token is part of the command. Run that command on the new host. If
netnode is installed as a systemd service, the command also starts the service.
Keep the token secret.

Examples:
  netdbctl join
  netdbctl join | ssh root@new-host sh";

pub(crate) const LEAVE: &str = "\
Disconnects this host's containers, transfers its address ranges to other hosts,
removes the network configuration that netnode created, and stops netnode. The
remaining hosts replace the join token and the cluster key. To use this host
again, you must join it to the cluster again.

The command also removes netnode's networks from Docker, and the override files
of placed Compose projects. It keeps all containers and volumes, so
`docker compose up -d` then starts a whole project on a bridge.

The command refuses while this host holds a service with data that other hosts
use, or has the only copy of the authority key. Move them first, or pass
--force. It also refuses while a Docker container is running on one of netnode's
networks. With --force, Docker keeps that network, and you can restart the
container after this host has joined again.

If the address ranges cannot be transferred within 15 seconds, the command
prints a warning. You can recover them with `netdbctl ipam reclaim` on another
host.

To stop netnode temporarily, use `systemctl stop netnode` instead.

Examples:
  netdbctl leave
  netdbctl leave --yes";

pub(crate) const RELOAD: &str = "\
Reports which changes were applied and which require a restart. Sending SIGHUP
to netnode also reloads the configuration.

Examples:
  netdbctl reload";

pub(crate) const COMPLETE: &str = "\
This command is for applications that write their own tables. After netnode
restarts, this host's previous rows stay visible for a grace period. Run the
command when your application has rewritten all of its rows. Any rows that were
not rewritten are dropped immediately.

Examples:
  netdbctl complete blue";

pub(crate) const LB_SHOW: &str = "\
Connections to a service's virtual IP are distributed across its backends by
weight. If a backend receives no connections, the last column shows the reason.

Examples:
  netdbctl lb show web
  netdbctl lb show --as client-1
  netdbctl lb show web --json | jq '.[].backends[].share_percent'";

pub(crate) const DNS_QUERY: &str = "\
netnode resolves endpoint names, aliases, SERVICE, tasks.SERVICE (all backends
of a service) and BACKEND.SERVICE (a single backend). You can append .NETWORK to
any of these names. Other queries are forwarded to the upstream resolvers.

Examples:
  netdbctl dns query --as client-1 web
  netdbctl dns query --as client-1 tasks.web --trace
  netdbctl dns query --as client-1 --type PTR 10.0.0.2
  netdbctl dns query --as client-1 web --json | jq -r '.records[]'";

//! The longer texts of `--help`: exit codes and examples.

pub(crate) const TOP: &str = "\
Examples:
  netdbctl status
  netdbctl table dump --network blue --wide
  netdbctl table watch --network blue --jsonl | jq -r .type
  netdbctl --socket /run/other.sock members

Exit codes:
  0  done
  1  failed for another reason than those below
  2  the command line is wrong
  3  there is no such row, network or member
  4  netnode does not answer, or is just starting or stopping
  5  it exists already, or something of the kind is under way
`diff` has its own: 0 equal, 1 different, 2 could not compare.";

pub(crate) const STATUS: &str = "\
Examples:
  netdbctl status
  netdbctl status --json | jq -r '.networks[] | [.name, .hash] | @tsv'";

pub(crate) const MEMBERS: &str = "\
Examples:
  netdbctl members
  netdbctl members --json | jq -r '.[] | select(.state == \"failed\") | .name'";

pub(crate) const STATS: &str = "\
Examples:
  netdbctl stats
  netdbctl stats --json | jq .counters";

pub(crate) const METRICS: &str = "\
`netnode metrics` says what each of them means. `curl --unix-socket
/run/netnode.sock http://netnode/v1/metrics` prints the same.

Examples:
  netdbctl metrics
  netdbctl metrics | grep _dropped_
  netdbctl metrics --json | jq -r '.[].samples[] | select(.value > 0) | .name'";

pub(crate) const FIND: &str = "\
Examples:
  netdbctl find 10.0.0.7
  netdbctl find api-1
  netdbctl find 02:42:0a:00:00:07 --json

Every host is asked for its endpoints. Exit code 3 means that nothing was found.";

pub(crate) const EVENTS: &str = "\
Examples:
  netdbctl events
  netdbctl events --since 1h | tail
  netdbctl events --since 1h --json --no-follow | jq -r .what

Each host remembers its latest 1,024 changes, also over restarts. Members that
fail are reported as this host sees them.";

pub(crate) const DASHBOARD: &str = "\
Prints a link and serves the page until Ctrl-C. Only this host can open it, and
only with the secret in the link; the page can change nothing.

Examples:
  netdbctl dashboard
  netdbctl dashboard --port 9741
  ssh -L 9741:127.0.0.1:9741 HOST     from your desk, for the page of HOST";

pub(crate) const DOCTOR: &str = "\
Examples:
  netdbctl doctor
  netdbctl doctor --fix

Takes some seconds, in which it tests the tunnels to every other host in both
directions. What it finds is explained in docs/guides/troubleshooting.md. Exit code 1
means that there are faults; notes alone are none.";

pub(crate) const WHY: &str = "\
Examples:
  netdbctl why web-1 db:5432
  netdbctl why web-1 dns:53/udp
  netdbctl why web-1 example.com:443
  netdbctl why outside web:8080

Checks the name, each backend, the paths between hosts, firewalls and listeners,
and then connects from the container. Without a port it sends a ping. Exit code
1 means that a check failed.";

pub(crate) const DIFF: &str = "\
Compares the tables of two members, row by row. Each side shows the write that
it has for a row:
  NODE#7          write 7 of NODE
  deleted NODE#8  write 8 deleted the row
  gone            the other's write was received, and is deleted or overwritten
  not received    the other's write has not arrived
Writes of the last second are not compared: they are on their way.

Exit codes: 0 equal, 1 different, 2 could not compare.

Examples:
  netdbctl diff host-1 host-2
  netdbctl diff host-1 3f9c --network blue --wide
  netdbctl diff host-1 host-2 --json | jq -r '.networks[].rows[].key.data'";

pub(crate) const DEBUG: &str = "\
Queues, packets dropped by reason, networks and how far their writers got,
writes that are kept aside because their stamp is too far ahead, whom this node
sends its own writes to, links and timers.

Examples:
  netdbctl debug
  netdbctl debug --network blue
  netdbctl debug --json | jq '.links[] | select(.late > 0)'";

pub(crate) const TOP_VIEW: &str = "\
Ends with q or Ctrl-C. Where the output is no terminal, frames follow one
another as plain text.

Examples:
  netdbctl top
  netdbctl top --interval 10
  netdbctl top --once --json | jq .rates";

pub(crate) const CONFIG: &str = "\
The settings that the running node uses: LIVE ones change at `netdbctl reload`,
the others at a restart. `netnode config check` looks at a file before it is
used.

Examples:
  netdbctl config show
  netdbctl config show --said
  netdbctl config show --json | jq '.[] | select(.origin.by != \"default\")'";

pub(crate) const COMPLETIONS: &str = "\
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

pub(crate) const NETWORK_CREATE: &str = "\
Options are those of `docker network create`. Networks of the bridge driver
exist on this host only.

Examples:
  netdbctl network create web
  netdbctl network create -d bridge box
  netdbctl network create --ipv6 --opt encrypted --label team=shop web
  netdbctl network create --subnet 10.9.0.0/16 --gateway 10.9.0.1 --internal db
  netdbctl network create -d macvlan --subnet 192.168.0.0/16 \\
    --ip-range 192.168.41.0/24 --aux-address favorite_ip_ever=192.168.41.2 \\
    --gateway 192.168.41.1 -o parent=eth0.41 macnet41";

pub(crate) const ENDPOINT: &str = "\
Examples:
  ip netns add box
  netdbctl endpoint attach --network web --name api-1 --netns /run/netns/box
  netdbctl endpoint attach --network web --name api-2 --ip 10.0.0.9 --pid 4711
  netdbctl endpoint attach --network web --name api-4 --pid 4712 \\
    --resolv-conf /run/api-4/resolv.conf
  netdbctl endpoint attach --network box --name www -p 8080:80 \\
    -p [::1]:53:53/udp --netns /run/netns/www
  netdbctl endpoint attach --network web --name api-3 --service api \\
    --weight 2 --pid 4711
  netdbctl endpoint attach --network web --name api-1 --move \\
    --netns /run/netns/elsewhere
  netdbctl endpoint attach --network web --name probe --netns host
  netdbctl endpoint ls
  netdbctl endpoint ls --all
  netdbctl endpoint inspect api-1
  netdbctl endpoint detach --network web --name api-1";

pub(crate) const ENDPOINT_SERVING: &str = "\
`drain` stops new connections, and closes the existing ones after the grace
period; `--now` closes them at once, `--undo` ends draining. An unhealthy
backend gets no new connections until it is healthy. All hosts know of a change
at once.

Examples:
  netdbctl endpoint drain web-1
  netdbctl endpoint drain --grace 60 web-1
  netdbctl endpoint drain --now web-1
  netdbctl endpoint drain --undo web-1
  netdbctl endpoint health web-1 unhealthy";

pub(crate) const SERVICE: &str = "\
A service is the set of endpoints that name it. READY counts backends that
accept new connections, of all.

Examples:
  netdbctl service create --network shop web
  netdbctl endpoint attach --network shop --name web-1 --service web \\
    --netns /run/netns/web-1
  netdbctl service ls
  netdbctl service inspect web
  netdbctl service rm web";

pub(crate) const SERVICE_CREATE: &str = "\
Ports are written as for Docker. [BIND:]PUBLISHED:TARGET[/PROTOCOL] opens a
port on every host, which leads to all backends.
mode=host,published=PORT,target=PORT[,protocol=PROTOCOL][,bind=ADDRESS] opens
it on hosts with a backend, which leads to that backend.

Both ports may be ranges FIRST-LAST of the same length: up to 16384 ports, or
1024 if the numbers differ. A client of a service with a range gets the same
backend at all ports of a host.

Examples:
  netdbctl service create --network shop web
  netdbctl service create --network shop --vip 10.0.0.80 -p 8080:80 \\
    -p 192.0.2.1:53:53/udp web
  netdbctl service create --network shop -p 21:21 \\
    -p 30000-39999:30000-39999 ftp
  netdbctl service create --network shop --endpoint-mode dnsrr \\
    -p mode=host,published=9100,target=9100 db";

pub(crate) const SERVICE_UPDATE: &str = "\
With --endpoint-mode dnsrr it gives its virtual address back; with vip it takes
one.

Examples:
  netdbctl service update web --publish-add 8443:443 --publish-rm 80
  netdbctl service update web --label-add tier=front --label-rm old
  netdbctl service update web --endpoint-mode dnsrr";

pub(crate) const IPAM: &str = "\
Examples:
  netdbctl ipam usage
  netdbctl ipam usage web --nodes
  netdbctl ipam reclaim host-3";

pub(crate) const IPAM_RECLAIM: &str = "\
The addresses, subnets and VNIs of a host wait for it while it is down. After
three days (setting give_up_after) the majority gives it up, and divides them.
This command does so at once, also without a majority. The others take over when
they have been up for 30 s (setting takeover_after).

The lost host must be down and stay so. If it still ran, cut off from the
others, addresses could be given twice. Hosts that failed together with it must
be back, or be named as lost, too. Scripts need --yes.

A host that is installed anew takes its own over by `netnode join --replace`,
and `netdbctl leave` needs none of this.

Examples:
  netdbctl ipam reclaim host-3
  netdbctl ipam reclaim --yes host-3 host-4
  netdbctl ipam reclaim --yes --json host-3 |
    jq -r '.ranges[] | [.network, .space, .numbers] | @tsv'";

pub(crate) const IPAM_USAGE: &str = "\
Every node is asked what it uses and what it could give now. Addresses that
were released within the last minute are in neither. Without a network, all
networks and pools are shown.

Examples:
  netdbctl ipam usage
  netdbctl ipam usage web --nodes
  netdbctl ipam usage --json |
    jq -r '.spaces[] | select(.percent >= 75) | .network'";

pub(crate) const SCOPE: &str = "\
A node holds and gossips the tables of the networks that it is attached to, and
no others.

Examples:
  netdbctl scope
  netdbctl scope attach blue --wait
  netdbctl scope peers blue
  netdbctl scope detach blue";

pub(crate) const TABLE: &str = "\
A table has a name and a lifetime; the two lifetimes of one name are different
tables:
  owner    a row belongs to the node that wrote it and leaves the view with it
  cluster  any attached node may write any row; rows live until they are deleted

Examples:
  netdbctl table ls
  netdbctl table dump
  netdbctl table create blue names web 10.0.0.1
  netdbctl table get blue names web";

pub(crate) const TABLE_LS: &str = "\
Examples:
  netdbctl table ls
  netdbctl table ls blue --json";

pub(crate) const DUMP: &str = "\
On a terminal the columns are aligned and cut to fit (with …); elsewhere they
are separated by tabs and never cut. Keys and values are shown as text where
they are text, else in hexadecimal after 0x; rows of members and keys are shown
field by field.

Examples:
  netdbctl table dump
  netdbctl table dump --network blue --table names --prefix web
  netdbctl table dump --owner host-3 --failed
  netdbctl table dump --network _cluster --raw
  netdbctl table dump --network blue --table names --jsonl > names.jsonl
  netdbctl table dump --csv > rows.csv
  netdbctl table dump --jsonl |
    jq -r 'select(.lifetime == \"owner\") | .key.data'";

pub(crate) const WATCH: &str = "\
Starts with the rows that are there (+), then says so (=), then tells every
change as this node sees it: + created, ~ updated, - deleted with the reason.

Examples:
  netdbctl table watch --network blue --table names
  netdbctl table watch --network blue --jsonl
  netdbctl table watch --network blue --count 1 --changes  (the next one)";

pub(crate) const GET: &str = "\
Examples:
  netdbctl table get blue names web
  netdbctl table get blue names web --value  (its bytes, nothing else)";

pub(crate) const WRITE: &str = "\
Examples:
  netdbctl table create blue names web 10.0.0.1
  netdbctl table upsert blue files motd - < /etc/motd
  netdbctl table update blue flags x 00ff --hex --lifetime owner";

pub(crate) const DELETE: &str = "\
Examples:
  netdbctl table delete blue names web
  netdbctl table delete blue flags x --lifetime owner";

pub(crate) const LOAD: &str = "\
Lines of tsv are a key, a tab and a value, taken as they are. Blank lines are
passed over, and so are lines without a key, which are counted. All rows of a
file go into one table: dump each table to a file of its own.

Examples:
  netdbctl table load blue hosts hosts.tsv
  netdbctl table load blue flags --lifetime owner flags.tsv
  netdbctl table load blue names --from jsonl names.jsonl
  awk '/^[^#]/ {print $2 \"\\t\" $1}' /etc/services |
    netdbctl table load blue ports -";

pub(crate) const KEYS: &str = "\
Examples:
  netdbctl keys list
  netdbctl keys rotate --wait";

pub(crate) const WIREGUARD: &str = "\
With WireGuard, everything between hosts is encrypted, and hosts behind NAT
reach each other: directly where their routers allow it, else through a member
that forwards. `on` and `off` first check every host, then move the running
cluster; containers keep their connections. A new cluster begins that way with
`netnode init --wireguard`.

A host goes through four stages: off; ready, with a link that it does not use
yet; both, using the link where it works; and on. Then its address in `members`
is one inside of WireGuard, from 244.0.0.0/7.

Examples:
  netdbctl wireguard status
  netdbctl wireguard on
  netdbctl wireguard off";

pub(crate) const UPGRADE: &str = "\
Hosts are upgraded one by one, and old and new ones work side by side. Once
every host has run the new release for ten minutes, the cluster follows its
version of the protocol. Until then each host can go back to the old release;
afterwards an old release is left out, and joins are refused.

The cluster waits for hosts that are down, a day at most. `finish` does not
wait: such a host is excluded until netnode is upgraded there.

Examples:
  netdbctl upgrade status
  netdbctl upgrade finish";

pub(crate) const EVICT: &str = "\
For a host that is no longer trusted: stolen, broken into, sold. It can't come
back with its keys, its containers are removed from names and services, and the
join token changes. A host that you retire can `leave` instead.

This needs the key on the host where the cluster was made; `netdbctl authority`
can move it. Members that are down learn of it when they are back.

Examples:
  netdbctl node evict host-3
  netdbctl node evict --yes --with-let-in host-3
  netdbctl node evicted";

pub(crate) const AUTHORITY: &str = "\
Only `netdbctl node evict` needs this key. Whoever has it can throw out every
node, so keep a copy where the hosts are not. The passphrase is asked for, or
read from standard input; `import` reads the key first.

Examples:
  netdbctl authority show
  netdbctl authority export > authority.txt
  (cat authority.txt; echo PASSPHRASE) | netdbctl authority import
  netdbctl authority create  (in a cluster that an older release founded)
  netdbctl authority trust ID  (then, on every other host)";

pub(crate) const TOKEN: &str = "\
The token is a secret: whoever has it can join the cluster. It is good for a
day unless you say otherwise; `show` makes a new one when the last has expired.

Examples:
  netdbctl token show
  netdbctl token rotate --expires 24h";

pub(crate) const JOIN: &str = "\
A node joins before it runs, so joining is done by netnode itself, on the new
host. Where netnode is installed as a service, that starts it, too:
  netnode join TOKEN ADDRESS...

This command prints the line to run there, with this cluster's token and this
node's address. The token is a secret.

Examples:
  netdbctl join
  netdbctl join | ssh root@new-host sh";

pub(crate) const LEAVE: &str = "\
Disconnects the containers of this host, hands its addresses over to others,
removes what netnode made here, and stops netnode. The host can only return by
joining again. Addresses that nobody takes within 15 s are left for `netdbctl
ipam reclaim`, with a warning. The other hosts change the join token and the
cluster's key.

To stop netnode for a while, stop the process instead.

Examples:
  netdbctl leave
  netdbctl leave --yes";

pub(crate) const RELOAD: &str = "\
Reads the configuration again, as SIGHUP does, and says what is in force now
and what needs a restart.

Examples:
  netdbctl reload";

pub(crate) const COMPLETE: &str = "\
After a restart, the rows that a node had before stay visible for a while. A
program that has written all its rows again can end that with this command:
rows that it did not write again are dropped at once.

Examples:
  netdbctl complete blue";

pub(crate) const LB_SHOW: &str = "\
Connections to the virtual address of a service are spread over its backends by
weight. WHY says why a backend gets none.

Examples:
  netdbctl lb show web
  netdbctl lb show --as client-1
  netdbctl lb show web --json | jq '.[].backends[].share_percent'";

pub(crate) const DNS_QUERY: &str = "\
Names are those of endpoints, their aliases, SERVICE, tasks.SERVICE (its
backends) and TASK.SERVICE; each of them also with .NETWORK. Other names go to
the host's resolvers.

Examples:
  netdbctl dns query --as client-1 web
  netdbctl dns query --as client-1 tasks.web --trace
  netdbctl dns query --as client-1 --type PTR 10.0.0.2
  netdbctl dns query --as client-1 web --json | jq -r '.records[]'";

#!/bin/sh
# Keeps HAProxy's servers those of a service of the cluster: haproxy.sh SERVICE PORT [LISTEN]
#
# It runs where the network of the service can be reached, and needs curl, jq and haproxy. PORT is that of the
# backends, LISTEN that of HAProxy.
set -eu
service=$1 port=$2 listen=${3:-$2}
socket=${NETNODE_SOCKET:-/run/netnode.sock}
folder=$(mktemp -d)
mkfifo "$folder/events"
watcher=
trap 'kill $(cat "$folder/pid" 2>/dev/null) $watcher 2>/dev/null || true; rm -r "$folder"' EXIT
trap 'exit 0' HUP INT TERM

ask() {
    curl --silent --fail --unix-socket "$socket" "http://netnode$1"
}

# One line for each backend that takes new connections. Fails if netnode does not answer.
servers() {
    answer=$(ask "/v1/services/$service") || return 1
    echo "$answer" | jq --raw-output --arg port "$port" '.backends[]?
        | select(.state == "ready" and .health == "healthy" and .node_state == "alive")
        | "    server \(.task) \(.addresses[0] | split("/")[0]):\($port)"'
}

update() {
    lines=$(servers) || return 0
    cat > "$folder/new" <<END
defaults
    mode tcp
    timeout connect 5s
    timeout client 1m
    timeout server 1m
listen $service
    bind :$listen
$lines
END
    if cmp -s "$folder/new" "$folder/haproxy.cfg"; then return; fi
    # The new process takes over the port; the old one ends with its last connection.
    # shellcheck disable=SC2046 # no option where there is no old process
    haproxy -D -f "$folder/new" -p "$folder/pid" $([ ! -s "$folder/pid" ] || echo -sf "$(cat "$folder/pid")") &&
        mv "$folder/new" "$folder/haproxy.cfg"
}

# Rows of endpoints come first, then `snapshot`, then every change to them.
# The loop runs in this shell and not in a pipeline, so that it can't start another HAProxy after the script has ended.
follow() {
    curl --silent --fail --no-buffer --unix-socket "$socket" 'http://netnode/v1/watch?table=endpoints' > "$folder/events" &
    watcher=$! synced=
    while read -r line; do
        case $line in
            'event: snapshot') synced=yes; update || break ;;
            'event: end') break ;;
            event:*) if [ -n "$synced" ]; then update || break; fi ;;
        esac
    done < "$folder/events"
    kill "$watcher" 2>/dev/null || true
    wait "$watcher" || true
    watcher=
}

# The stream ends when netnode restarts. HAProxy keeps the servers that it has.
while :; do
    follow
    sleep 1
done

# Makes a host out of a shell in namespaces of its own. It has its own files where netnode and the pages write, a
# package manager that knows only netnode, a service manager that runs only it, and containers that are namespaces.
exec 2>&1
hostname "$HOST"
mount -t tmpfs host /run
mkdir -p /run/built /run/bin /run/netns /run/systemd/system /run/etc /run/work
mount --bind "$BUILT" /run/built
# A full copy takes seconds in the virtual machine. An overlay omits mounted files, such as a container's /etc/hosts.
cp /etc/hosts /run/etc
mount -t overlay -o lowerdir=/etc,upperdir=/run/etc,workdir=/run/work host /etc || {
    cp -a /etc/. /run/etc
    mount --bind /run/etc /etc
}
rm -f /etc/resolv.conf
echo 'nameserver 192.0.2.53' >/etc/resolv.conf
mount -t tmpfs host /var
mount -t tmpfs host /srv
mkdir -p /var/backups /var/lib /var/log /var/tmp
cd /srv

cat >/run/bin/apt <<'SCRIPT'
#!/bin/bash
case "$*" in
    "install ./netnode_${VERSION}_amd64.deb" | "install ./NEW_PACKAGE.deb")
        ln -sf /run/built/netnode /run/built/netdbctl /run/bin/
        [ ! -e /run/netnode.pid ] || systemctl restart netnode ;;
    "purge --yes netnode")
        systemctl stop netnode
        rm -rf /run/bin/netnode /run/bin/netdbctl /var/lib/netnode /etc/netnode ;;
    *) echo "apt: there is no such package: $*"; exit 100 ;;
esac
SCRIPT

cat >/run/bin/systemctl <<'SCRIPT'
#!/bin/bash
case "$1" in
    show) [ -e /run/bin/netnode ] && echo loaded || echo not-found ;;
    is-system-running) echo running ;;
    start)
        # A retired key and a lost host's ranges are waited for: not for as long as usual.
        NETNODE_KEY_RETIRE_AFTER=1s NETNODE_TAKEOVER_AFTER=1s /run/built/netnode >>/var/log/netnode.log 2>&1 &
        echo $! >/run/netnode.pid
        until /run/built/netdbctl status >/dev/null 2>&1; do
            kill -0 $! 2>/dev/null || { tail /var/log/netnode.log; exit 1; }
            sleep 0.02
        done ;;
    stop)
        [ -e /run/netnode.pid ] || exit 0
        kill "$(cat /run/netnode.pid)" 2>/dev/null
        while kill -0 "$(cat /run/netnode.pid)" 2>/dev/null; do sleep 0.02; done
        rm /run/netnode.pid ;;
    restart) systemctl stop netnode && systemctl start netnode ;;
    *) echo "systemctl: what is $1?"; exit 1 ;;
esac
SCRIPT

cat >/run/bin/docker <<'SCRIPT'
#!/bin/bash
case "$1 ${*:2:2}" in
    "run --detach --name")
        ip netns add "$4"
        mkdir -p "/etc/netns/$4"
        cp /etc/resolv.conf "/etc/netns/$4"
        ip netns exec "$4" "${@:8}" >/dev/null 2>&1 &
        until ip netns pids "$4" | grep -q .; do sleep 0.02; done
        sha256sum <<<"$4" | cut -d ' ' -f 1 ;;
    "inspect --format {{.State.Pid}}") ip netns pids "$4" ;;
    "inspect --format {{.ResolvConfPath}}") echo "/etc/netns/$4/resolv.conf" ;;
    exec\ *) ip netns exec "$2" busybox "${@:3}" ;;
    "rm --force $3") kill $(ip netns pids "$3"); ip netns del "$3"; echo "$3" ;;
    *) echo "docker: what is $*?"; exit 1 ;;
esac
SCRIPT

chmod +x /run/bin/*
export PATH="/run/bin:$PATH"
